# The image of one node, built from source. The context is the root of the checkout:
#
#   docker build --file docker/Dockerfile --tag understudy:dev .
#
# Both bases are Debian or Ubuntu, and the C library of the runtime base must not be older than that of the builder base. A base
# that has all packages needs no package mirror.
ARG BUILDER_BASE=rust:1-slim-bookworm
ARG RUNTIME_BASE=debian:bookworm-slim

# The image without the binary. `cargo xtask image` builds only this stage, and adds the binary of its own machine. It comes
# first, because the classic builder runs all stages before its target.
# Group 0 may write to the volume, because OpenShift and others run an image as any user of that group.
FROM ${RUNTIME_BASE} AS runtime
RUN packages="ca-certificates libstdc++6 tini" \
    && { dpkg --status $packages > /dev/null 2>&1 \
        || { apt-get update && apt-get install --yes --no-install-recommends $packages && rm -rf /var/lib/apt/lists/*; }; } \
    && install --directory --owner 10001 --group 0 --mode 770 /var/lib/understudy
USER 10001:10001
VOLUME /var/lib/understudy
WORKDIR /var/lib/understudy
EXPOSE 2379 7400 7480 7500
ENV UNDERSTUDY_ENDPOINTS=127.0.0.1:7400
# `ping` asks only this node, and succeeds if the node answers: with or without a primary, TLS or users. It is not
# stricter, because Swarm resolves only the names of healthy containers, and nodes need these names to form a cluster.
HEALTHCHECK --interval=5s --timeout=8s --start-period=30s --retries=3 CMD ["understudy", "ping", "--timeout", "4s"]
STOPSIGNAL SIGTERM
# tini passes signals on, and reaps the processes that archive_command and on_role_change leave behind. With -s, it also works
# below `docker run --init`.
ENTRYPOINT ["tini", "-s", "--", "understudy"]
CMD ["--help"]

FROM ${BUILDER_BASE} AS toolchain
RUN packages="g++ libclang-dev" \
    && { dpkg --status $packages > /dev/null 2>&1 \
        || { apt-get update && apt-get install --yes --no-install-recommends $packages && rm -rf /var/lib/apt/lists/*; }; }
WORKDIR /src

# The workspace with an empty file for each target. An edit of the code does not change it.
FROM toolchain AS skeleton
COPY . .
RUN mkdir /skeleton \
    && cp --parents .cargo/config.toml Cargo.lock $(find . -name Cargo.toml) crates/xtask/rocksdb-cxx /skeleton \
    && cargo metadata --no-deps --format-version 1 > /metadata.json \
    && for file in $(grep -o '"src_path":"[^"]*' /metadata.json | cut -d / -f 3-); do \
        mkdir -p "/skeleton/${file%/*}" && echo 'fn main() {}' > "/skeleton/$file"; done

# RocksDB and the other dependencies have a layer of their own, which is reused as long as the skeleton is the same.
FROM toolchain AS build
ARG CARGO_BUILD_JOBS=default
COPY --from=skeleton /skeleton .
RUN cargo build --release --locked
COPY . .
ARG UNDERSTUDY_BUILD_COMMIT
# Cargo compares the times of files, and the sources are older than the build of the skeleton.
RUN find crates -name '*.rs' -exec touch {} + \
    && cargo build --release --locked \
    && strip -o /understudy target/release/understudy \
    && cargo xtask licenses > THIRD-PARTY-LICENSES \
    && install -D --mode 644 --target-directory /doc CHANGELOG.md LICENSE SECURITY.md THIRD-PARTY-LICENSES

FROM runtime
COPY --from=build /understudy /usr/local/bin/understudy
COPY --from=build /doc /usr/share/doc/understudy
