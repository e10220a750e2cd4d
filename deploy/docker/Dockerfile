# Holdfast, every role in one image: the first word after the image is the subcommand. From the top of the repository:
#   docker build --file deploy/docker/Dockerfile --tag holdfast .

FROM rust:1.90-bookworm AS build
# What aws-lc-rs is compiled with.
RUN apt-get update && apt-get install --yes --no-install-recommends cmake
WORKDIR /source
COPY . .
# For `holdfast --version`: --build-arg HOLDFAST_COMMIT=$(git rev-parse --short HEAD)
ARG HOLDFAST_COMMIT
RUN cargo build --locked --release --package holdfast

FROM debian:bookworm-slim
COPY --from=build /source/target/release/holdfast /usr/bin/holdfast
# Mounts are made with mount(2), by root: fuse3's helper is not needed. They leave a plugin's container by nsenter and unshare, which this image has.
ENTRYPOINT ["/usr/bin/holdfast"]
