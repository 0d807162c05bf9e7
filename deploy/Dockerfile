# Builds an image with varve and fleetgen and no shell. Run from the repository root:
#   docker build -f deploy/Dockerfile -t varve .
FROM node:22-bookworm-slim AS ui
WORKDIR /src/web
COPY web .
RUN npm ci && node scripts/build.js

FROM golang:1.26-bookworm AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
COPY --from=ui /src/web/dist web/dist
ARG VERSION=dev
RUN CGO_ENABLED=0 go build -trimpath -tags dedupelabels,disable_grpc_modules \
    -ldflags "-s -w -X main.version=${VERSION}" -o /out/ ./cmd/varve ./cmd/fleetgen \
    && mkdir /out/data

FROM gcr.io/distroless/static-debian12:nonroot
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
