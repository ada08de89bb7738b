# In the root of the repository:
#   docker build --file examples/flags/deploy/Dockerfile --tag flags .
#   export FLAGS_OPERATOR_TOKEN=$(openssl rand -hex 16)
#   docker run --rm --env FLAGS_OPERATOR_TOKEN --publish 127.0.0.1:8080:8080 flags --single-server --listen=127.0.0.1:4647
FROM rust:1-trixie AS build
# On Alpine (rust:1-alpine, then alpine), run `apk add musl-dev` here.
WORKDIR /src
COPY . .
RUN cargo build --release --locked --package flags --package kontiki-cli

FROM debian:trixie-slim
COPY --from=build /src/target/release/flags /src/target/release/kontiki /usr/local/bin/
# A new volume gets the owner of this directory.
RUN install -d -o 10001 -g 10001 /data
VOLUME /data
USER 10001:10001
ENV FLAGS_DATA=/data FLAGS_REQUIRE_MOUNT=true FLAGS_HTTP=0.0.0.0:8080 FLAGS_LISTEN=0.0.0.0:4647
EXPOSE 8080 4647
# Without a shell, so that the program receives SIGTERM.
ENTRYPOINT ["/usr/local/bin/flags"]
