# Builds an image with varve and fleetgen and no shell. Run from the repository root:
#   docker build -f deploy/Dockerfile -t varve .
# The build stages run natively and cross-compile, so that building for another platform needs no emulator.
FROM --platform=$BUILDPLATFORM node:26-bookworm-slim AS ui
WORKDIR /src
COPY web web
RUN cd web && npm ci && node scripts/build.js
COPY scripts/licenses.sh scripts/
RUN scripts/licenses.sh npm /out/licenses

FROM --platform=$BUILDPLATFORM golang:1.27-bookworm AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
COPY --from=ui /src/web/dist web/dist
ARG VERSION=dev
ARG TARGETARCH
ENV CGO_ENABLED=0 GOARCH=$TARGETARCH GOFLAGS="-trimpath -tags=dedupelabels,disable_grpc_modules"
RUN go build -ldflags "-s -w -X main.version=${VERSION}" -o /out/ ./cmd/varve ./cmd/fleetgen \
    && scripts/licenses.sh go /out/licenses \
    && mkdir /out/data

FROM gcr.io/distroless/static-debian12:nonroot
ARG VERSION=dev
LABEL org.opencontainers.image.source=https://github.com/varvedb/varve \
    org.opencontainers.image.version=$VERSION \
    org.opencontainers.image.licenses=Apache-2.0
COPY LICENSE NOTICE /usr/share/doc/varve/
COPY --from=ui /out/licenses /usr/share/doc/varve/third-party-licenses
COPY --from=build /out/licenses /usr/share/doc/varve/third-party-licenses
COPY --from=build /out/varve /out/fleetgen /usr/bin/
# A named volume inherits this directory's owner, which makes it writable by the nonroot user.
COPY --from=build --chown=nonroot:nonroot /out/data /var/lib/varve
# The nonroot user's numeric ID. With runAsNonRoot, Kubernetes rejects images that specify a user by name.
USER 65532:65532
EXPOSE 9433
VOLUME /var/lib/varve
ENTRYPOINT ["/usr/bin/varve"]
# Varve refuses to start until an --auth flag says whom to admit. See deploy/README.md.
CMD ["--web.listen-address=:9433", "--storage.path=/var/lib/varve"]
