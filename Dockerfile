# The image holds only walpost: it has no shell and no package manager, and runs as any user on a read-only file system.
# `make packaging` builds it and relays a row with it. Building requires BuildKit (the default since Docker 23) or buildah.
FROM rust:1.100-slim-bookworm AS build
RUN apt-get update \
 && apt-get install -y --no-install-recommends ca-certificates cmake g++ make perl pkg-config \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /build
COPY Cargo.toml Cargo.lock build.rs ./
COPY .cargo/config.toml .cargo/config.toml
COPY tests/Cargo.toml tests/Cargo.toml
COPY docs/alerts.md docs/alerts.md
COPY docs/parked.md docs/parked.md
COPY docs/recovery.md docs/recovery.md
COPY docs/slow-relay.md docs/slow-relay.md
COPY sql sql
COPY src src
# The commit that `walpost version` prints: --build-arg SOURCE_COMMIT=$(git rev-parse HEAD)
ARG SOURCE_COMMIT
# The profile `release` builds much faster, and the binary is slightly slower.
ARG CARGO_PROFILE=dist
# The cache mounts keep the compiled dependencies between builds. Cargo detects changes by modification time, and the
# cache may come from a newer checkout, so `touch` makes it compile walpost itself every time.
RUN --mount=type=cache,id=walpost-registry,target=/usr/local/cargo/registry \
    --mount=type=cache,id=walpost-target,target=/build/target,sharing=locked \
    touch build.rs src/lib.rs src/main.rs \
 && cargo build --profile "$CARGO_PROFILE" --locked --no-default-features --features vendored --bin walpost \
 && cp "target/$CARGO_PROFILE/walpost" walpost
COPY scripts/image-root scripts/image-root
RUN scripts/image-root walpost /image

FROM scratch
COPY --from=build /image /
ENV PATH=/usr/local/bin
USER 10001:10001
# The admin server binds to loopback by default. Set WALPOST_HTTP=0.0.0.0:9464 to reach it from outside the container.
EXPOSE 9464
STOPSIGNAL SIGTERM
# The image has no HEALTHCHECK, because Docker does not restart unhealthy containers, and a relay that is waiting for a
# broker is still healthy.
ENTRYPOINT ["/usr/local/bin/walpost"]
CMD ["run"]
