# make reads this file before jemalloc's own (.cargo/config.toml). jemalloc compiles each source three times, and only the
# position-independent copy is linked.

# The copy for a second archive.
override C_OBJS :=
# The copy from which jemalloc lists the names of its symbols.
src/%.sym.o: CFLAGS += -O0
