# Build in the root of the repository: docker build -f examples/deploy/docker/Dockerfile -t kvorum .
FROM rust:1-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends libclang-dev && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# For `kvorum --version`: --build-arg KVORUM_COMMIT="$(git rev-parse --short=8 HEAD)"
ARG KVORUM_COMMIT=unknown
# On arm64, support kernels with pages of up to 64 KiB.
ENV AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE=16
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --locked --release --package kvorum --package kvorum-jepsen --features kvorum/jemalloc \
    && install -s target/release/kvorum target/release/kvorum-jepsen /usr/bin

FROM debian:bookworm-slim
# The certificates are for backups to object storage.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/* \
    && install -d -o 10001 -g 10001 -m 700 /var/lib/kvorum
COPY --from=build /usr/bin/kvorum /usr/bin/kvorum-jepsen /usr/bin/
USER 10001:10001
ENV KVORUM_DATA=/var/lib/kvorum KVORUM_LISTEN=0.0.0.0:7400 KVORUM_HTTP=0.0.0.0:7480
VOLUME /var/lib/kvorum
EXPOSE 7400 7480
ENTRYPOINT ["kvorum"]
CMD ["--help"]
