SHELL := /bin/bash
GO ?= go
# Every target, and every binary that a test builds, uses these settings, so that each dependency is compiled once.
# dedupelabels interns label strings, which halves the memory per series. disable_grpc_modules drops the GCS client's
# xDS support, which Varve does not use. The code also works without the tags. Debug information slows the compiler
# down, and the linker would only strip it.
export GOFLAGS := $(GOFLAGS) -trimpath -gcflags=all=-dwarf=false -tags=dedupelabels,disable_grpc_modules
export CGO_ENABLED := 0
# Tests add a tag to that list; see pkg/invariants. It is in the environment, so that the servers they build get it too.
WITH_INVARIANTS := env GOFLAGS='$(GOFLAGS),invariants'
# make lint runs go vet, which would otherwise analyze every dependency again.
GOTEST := $(WITH_INVARIANTS) $(GO) test -vet=off
SEED := $(or $(VARVE_SEED),$(shell date +%s))
VERSION ?= $(patsubst v%,%,$(shell git describe --tags --always --dirty 2>/dev/null))
LDFLAGS := -s -w -X main.version=$(VERSION)
PLATFORMS ?= linux/amd64 linux/arm64 darwin/amd64 darwin/arm64
IMAGE ?= varve
GOVULNCHECK_VERSION := v1.11.0
GOLANGCI_LINT_VERSION := v2.16.0
GOLANGCI_LINT := .tools/golangci-lint-$(GOLANGCI_LINT_VERSION)
GREMLINS_VERSION := v0.6.0
GREMLINS := .tools/gremlins-$(GREMLINS_VERSION)
INSTALL_TOOL := GOFLAGS='-trimpath -gcflags=all=-dwarf=false' GOBIN=$(CURDIR)/.tools/bin $(GO) install

.PHONY: help
help: ## List the targets.
	@awk -F':.*## ' '/^[a-z0-9-]+:.*## /{printf "  make %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.PHONY: run
run: ui ## Build bin/varve, and run it on 127.0.0.1:9433 with its data in ./data.
	$(GO) build -ldflags '$(LDFLAGS)' -o bin/ ./cmd/varve
	@./bin/varve

.PHONY: demo
demo: build ## Run Varve with a simulated GPU fleet.
	@./bin/fleetgen demo

.PHONY: cluster
cluster: build ## Run an eight-process cluster on loopback with a simulated GPU fleet.
	./scripts/cluster.sh

.PHONY: build
build: ui ## Build bin/varve and bin/fleetgen.
	$(GO) build -ldflags '$(LDFLAGS)' -o bin/ ./cmd/...

# The next build of Varve embeds the web UI.
.PHONY: ui
ifeq ($(shell command -v npm >/dev/null && node -p 'parseInt(process.versions.node) >= 26' 2>/dev/null),true)
ui: web/dist/index.html
else
ui:
	@echo "Skipping the web UI, which needs Node.js 26 or later and npm."
endif

web/dist/index.html: web/node_modules/.package-lock.json web/scripts/build.js $(shell find web/src)
	cd web && node scripts/build.js

web/node_modules/.package-lock.json: web/package-lock.json
	cd web && npm ci

.PHONY: tools
tools: ## Install Prometheus and DuckDB, which some tests compare against, into .tools.
	./scripts/tools.sh

# ui succeeds without Node.js, so dist also asks for its result.
.PHONY: dist
dist: ui web/dist/index.html ## Build release archives with the UI for PLATFORMS, and their checksums, in dist/.
	GO='$(GO)' ./scripts/dist.sh '$(VERSION)' '$(LDFLAGS)' $(PLATFORMS)

.PHONY: release
release: ## Build the archives, SBOMs, Helm chart and notes of VERSION in dist/ (needs micromamba). Publishes nothing.
	./scripts/release.sh '$(VERSION)' '$(IMAGE)'

.PHONY: image
image: ## Build IMAGE:VERSION for amd64 and arm64, with an SBOM (needs Docker Buildx). IMAGEFLAGS=--push publishes it.
	docker buildx build --file deploy/Dockerfile --platform linux/amd64,linux/arm64 --sbom=true \
	  --build-arg VERSION='$(VERSION)' --tag '$(IMAGE):$(VERSION)' $(IMAGEFLAGS) .

# e2e mostly waits, so it is listed first.
.PHONY: test
test: ## Run the fast tests.
	$(GOTEST) -short -timeout 20m ./e2e ./...

.PHONY: test-long
test-long: ## Run the exhaustive tests with a new seed, and fuzz. It takes hours. Set VARVE_SEED to reproduce a run.
	VARVE_SEED=$(SEED) $(GOTEST) -count=1 -p 1 -timeout 2h ./...
	GO='$(GO)' $(WITH_INVARIANTS) ./scripts/fuzz.sh

.PHONY: test-stores
test-stores: ## Run the tests that need MinIO, Azurite and SeaweedFS (needs scripts/integration-tools.sh).
	./scripts/with-stores.sh $(GOTEST) -count=1 -short -timeout 20m ./blocks/catalog ./pkg/bucket
	./scripts/with-stores.sh $(GOTEST) -count=1 -timeout 20m -run TestRecovery ./e2e
	./scripts/with-stores.sh $(GOTEST) -count=1 -run OnMinIO ./benchmarks
	./scripts/with-seaweedfs.sh 4.09 $(GOTEST) -count=1 -run TestProbeOfSeaweedFS ./pkg/bucket
	./scripts/with-seaweedfs.sh 4.18 $(GOTEST) -count=1 -run TestProbeOfSeaweedFS ./pkg/bucket

.PHONY: test-slurm
test-slurm: ## Compare bills with those of a real Slurm (needs root, make tools, and the packages in .ci/nightly).
	VARVE_SLURM_REQUIRED=1 VARVE_TOOLS_REQUIRED=1 $(GOTEST) -count=1 -timeout 20m -v -run TestSlurm ./e2e

.PHONY: test-upgrade
test-upgrade: ## Upgrade a cluster member by member from the Git revision FROM, and roll it back.
	VARVE_UPGRADE_FROM='$(or $(FROM),$(error set FROM to a Git revision))' \
	  $(GOTEST) -count=1 -timeout 60m -v -run TestClusterUpgrade ./e2e

.PHONY: check-ui
check-ui: web/dist/index.html ## Build the web UI, check its types, and lint it and its tests (needs Node.js).
	cd web && npx tsc
	cd web && npm run lint

.PHONY: test-ui
test-ui: check-ui ## Run check-ui and the web UI's browser tests (needs Node.js, Chromium and make tools).
	$(WITH_INVARIANTS) $(GO) build -ldflags '$(LDFLAGS)' -o bin/test/ ./cmd/...
	cd web && VARVE_BIN=bin/test node --test --test-concurrency=1 test/*.test.js

.PHONY: race
race: ## Run the fast tests, and the servers they start, with the race detector (needs a C compiler).
	CGO_ENABLED=1 VARVE_RACE=1 $(GOTEST) -race -short -timeout 90m ./e2e ./...

.PHONY: faults
faults: ## Inject 100 faults into a cluster in network namespaces (needs root). Set VARVE_SEED to reproduce a run.
	VARVE_SEED=$(SEED) VARVE_FAULTS=100 $(GOTEST) -count=1 -timeout 60m -v -run TestClusterFaults ./e2e

.PHONY: faults-head
faults-head: ## Run 10,000 histories of the head with one fault each. TMPDIR=/dev/shm avoids the disk.
	VARVE_SEED=$(SEED) $(GOTEST) -count=1 -timeout 2h -run 'TestOneFault|TestEveryOperation' ./ingester/head \
	  -histories 10000

.PHONY: test-pair
test-pair: DURATION ?= 30m
test-pair: ## Check for DURATION (30m) that a lagging Prometheus pair causes no GPU failure. BINARY is as for soak.
	VARVE_PAIR='$(DURATION)' VARVE_PAIR_BINARY='$(abspath $(BINARY))' VARVE_TOOLS_REQUIRED=1 \
	  $(GOTEST) -count=1 -timeout 0 -v -run TestLaggingPair ./e2e

.PHONY: soak
soak: DURATION ?= 2h
soak: ## Run a cluster on MinIO with Prometheus and Alertmanager for DURATION (2h). BINARY selects a release binary.
	VARVE_SOAK='$(DURATION)' VARVE_SOAK_BINARY='$(abspath $(BINARY))' VARVE_TOOLS_REQUIRED=1 \
	  ./scripts/with-stores.sh $(GOTEST) -count=1 -timeout 0 -v -run TestSoak ./e2e

# By default, it tests the packages that decide what is kept, returned, allowed or billed.
.PHONY: mutants
mutants: PACKAGES ?= blocks/catalog blocks/dedup blocks/replicas blocks/retention cluster/state querier/quorum pkg/auth \
	gpu/allocation gpu/failure gpu/run ingester/admit
mutants: $(GREMLINS) ## Test 30 random mutants of each of PACKAGES (needs Python). Set VARVE_SEED to reproduce a run.
	env -u VARVE_SEED GO='$(GO)' ./scripts/mutants.py --gremlins $(GREMLINS) --seed $(SEED) $(MUTANTFLAGS) $(PACKAGES)

$(GREMLINS):
	$(INSTALL_TOOL) github.com/go-gremlins/gremlins/cmd/gremlins@$(GREMLINS_VERSION)
	mv .tools/bin/gremlins $@

.PHONY: lint
lint: $(GOLANGCI_LINT) ## Run golangci-lint and check go.mod.
	$(GOLANGCI_LINT) run $(LINTFLAGS)
	$(GO) mod tidy -diff

$(GOLANGCI_LINT):
	$(INSTALL_TOOL) github.com/golangci/golangci-lint/v2/cmd/golangci-lint@$(GOLANGCI_LINT_VERSION)
	mv .tools/bin/golangci-lint $@

# Prometheus' iterators have a Seek method that is not io.Seeker's, which stdmethods would report. make lint runs
# lostcancel, because go vet cannot exempt a line.
.PHONY: vet
vet: ## Run go vet alone. make lint includes it.
	$(GO) vet -stdmethods=false -lostcancel=false ./...

.PHONY: vulncheck
vulncheck: ## Report known vulnerabilities in the Go code that the binaries can reach (needs internet access).
	$(GO) run golang.org/x/vuln/cmd/govulncheck@$(GOVULNCHECK_VERSION) ./cmd/varve ./cmd/fleetgen

.PHONY: generate
generate: ## Regenerate the references, the examples' patterns, the Grafana dashboards and the README's chart.
	$(GOTEST) -run 'Reference$$' ./cmd/varve -update
	$(GOTEST) -run 'TestExamplePatternsAreCurrent' ./deploy -update
	$(GO) run ./deploy/grafana deploy/grafana/dashboards
	$(GO) run ./docs/chart <README.md >docs/images/benchmarks.svg

.PHONY: proto
proto: ## Regenerate code from proto/*.proto (needs protoc).
	$(INSTALL_TOOL) google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
	$(INSTALL_TOOL) google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
	PATH=$(CURDIR)/.tools/bin:$$PATH protoc -I proto --go_out=. --go_opt=module=github.com/varvedb/varve \
	  --go-grpc_out=. --go-grpc_opt=module=github.com/varvedb/varve proto/*.proto
