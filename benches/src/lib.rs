//! Benchmarks; see `README.md` beside this package's manifest.
//!
//! `bin/disk.rs` times the disk trait itself, and `bin/floor` is the bare file system of `floors.py`. The others are
//! plain Python scripts, so they run unchanged on any file system: `fsbench.py` measures performance, and `failover.py`
//! injects faults under load and verifies the acknowledged data.
