# One image for all Holdfast roles; the first argument is the subcommand. Build it from the repository root:
#   docker build --file deploy/docker/Dockerfile --tag holdfast .

FROM rust:1.100-bookworm AS build
# Build dependencies of aws-lc-rs.
RUN apt-get update && apt-get install --yes --no-install-recommends cmake
WORKDIR /source
COPY . .
# For `holdfast --version`: --build-arg HOLDFAST_COMMIT=$(git rev-parse --short HEAD)
ARG HOLDFAST_COMMIT
RUN cargo build --locked --profile dist --package holdfast

FROM debian:bookworm-slim
# For backups over HTTPS.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
COPY --from=build /source/target/dist/holdfast /usr/bin/holdfast
# Root mounts with mount(2), so fuse3 is not needed. Mounts leave a plugin's container with nsenter and unshare, which this image has.
ENTRYPOINT ["/usr/bin/holdfast"]
