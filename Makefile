SHELL := /bin/bash
GO ?= go
# dedupelabels interns label strings, which halves the memory per series. The code also works without the tag.
export GOFLAGS := $(strip $(GOFLAGS) -tags=dedupelabels)
VERSION ?= $(shell git describe --tags --always --dirty 2>/dev/null)
LDFLAGS := -s -w -X main.version=$(VERSION)
PLATFORMS ?= linux/amd64 linux/arm64 darwin/amd64 darwin/arm64
FUZZTIME ?= 30s
GOLANGCI_LINT_VERSION := v2.15.0
GOLANGCI_LINT := .tools/golangci-lint-$(GOLANGCI_LINT_VERSION)
INSTALL_TOOL := GOFLAGS= GOBIN=$(CURDIR)/.tools/bin $(GO) install

.PHONY: help
help: ## List the targets.
	@awk -F':.*## ' '/^[a-z0-9-]+:.*## /{printf "  make %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.PHONY: run
run: build ## Run Varve on 127.0.0.1:9433 with its data in ./data.
	@./bin/varve

.PHONY: demo
demo: build ## Run Varve with a simulated GPU fleet.
	./scripts/demo.sh

.PHONY: cluster
cluster: build ## Run an eight-process cluster on loopback with a simulated GPU fleet.
	./scripts/cluster.sh

.PHONY: build
build: ui ## Build bin/varve and bin/fleetgen.
	CGO_ENABLED=0 $(GO) build -trimpath -ldflags '$(LDFLAGS)' -o bin/ ./cmd/...

.PHONY: ui
ifeq ($(shell command -v npm >/dev/null && node -p 'parseInt(process.versions.node) >= 20' 2>/dev/null),true)
ui: web/dist/index.html ## Build the web UI, which the next build of Varve embeds. It is skipped without Node.js.
else
ui:
	@echo "Skipping the web UI, which needs Node.js 20 or later and npm."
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

# e2e takes longest, so it is listed first.
.PHONY: test
test: ## Run all tests.
	$(GO) test -timeout 30m ./e2e ./...

.PHONY: test-short
test-short: ## Run the tests except e2e and the slowest cases, in about two minutes.
	$(GO) test -short $$($(GO) list ./... | grep -v '/e2e$$')

.PHONY: test-ui
test-ui: build ## Check the web UI's types and run its browser tests (needs Node.js and Chromium).
	cd web && npx tsc && node --test test/ui.test.js

.PHONY: test-integration
test-integration: ## Test against MinIO, Azurite and Helm (needs micromamba and npm to install them).
	./scripts/integration-tools.sh
	VARVE_INTEGRATION=1 $(GO) test -count=1 -run '^TestHelm' ./deploy
	VARVE_INTEGRATION=1 VARVE_TOOLS_REQUIRED=1 $(GO) test -count=1 -timeout 20m -run '^TestIntegration$$' ./e2e

.PHONY: race
race: ## Run the tests, and the binaries they start, with the race detector.
	VARVE_RACE=1 $(GO) test -race -short -timeout 40m ./e2e ./...

.PHONY: soak
soak: ## Run long versions of the SIGKILL, Prometheus, HA and overload tests.
	VARVE_SOAK=1 $(GO) test -count=1 -timeout 60m -v -run 'TestKill|TestEndToEnd|TestOverload|TestHADeduplication' ./e2e

.PHONY: explore
explore: ## Run the randomized query, write and life cycle tests with new seeds. Set VARVE_SEED to reproduce a run.
	VARVE_SOAK=1 $(GO) test -count=10 -timeout 60m -run 'TestOracle|TestDownsampledMatchesReference|TestBlockLifecycle|TestFlakyBucket' ./querier
	VARVE_SEED=$${VARVE_SEED:-$$RANDOM} VARVE_SOAK=1 $(GO) test -count=1 -timeout 60m -run TestNoSampleLost ./ingester
	VARVE_SEED=$${VARVE_SEED:-$$RANDOM} VARVE_SEEDS=50 $(GO) test -count=1 -timeout 60m -run TestLifecycleMatchesModel ./cmd/varve

.PHONY: faults
faults: ## Inject 100 faults into a cluster in network namespaces (needs root). Set VARVE_SEED to reproduce a run.
	VARVE_FAULTS=100 $(GO) test -count=1 -timeout 60m -v -run 'TestClusterFaults' ./e2e

.PHONY: gossip300
gossip300: ## Measure gossip convergence with 300 members in one process.
	VARVE_SOAK=1 $(GO) test -count=1 -timeout 20m -v -run 'TestConverge' ./cluster/gossip

.PHONY: fuzz
fuzz: ## Run each fuzz test for FUZZTIME.
	@set -e; grep -rl --include='*_test.go' '^func Fuzz' . | while read -r f; do \
	  for t in $$(grep -oE '^func Fuzz[A-Za-z0-9_]*' $$f | cut -d' ' -f2); do \
	    echo "== $$t in $$(dirname $$f)"; $(GO) test -run '^$$' -fuzz "^$$t$$" -fuzztime $(FUZZTIME) ./$$(dirname $$f); \
	  done; done

.PHONY: bench
bench: ## Run the Go microbenchmarks.
	$(GO) test -run '^$$' -bench . -benchmem ./pkg/... ./distributor/... ./ingester/... ./querier/...

.PHONY: bench-ui
bench-ui: build ## Measure the fleet page with 10,000 GPUs (needs Node.js and Chromium).
	cd web && node scripts/benchmark.js

.PHONY: screenshot
screenshot: build ## Make docs/images/fleet.png from the demo (needs Node.js and Chromium).
	cd web && node scripts/screenshot.js

.PHONY: lint
lint: $(GOLANGCI_LINT) ## Run golangci-lint, and check go.mod and the import rules.
	$(GOLANGCI_LINT) run
	$(GO) mod tidy -diff
	$(GO) test -run 'TestImports' ./cmd/varve

$(GOLANGCI_LINT):
	$(INSTALL_TOOL) github.com/golangci/golangci-lint/v2/cmd/golangci-lint@$(GOLANGCI_LINT_VERSION)
	mv .tools/bin/golangci-lint $@

.PHONY: docs
docs: ## Regenerate the configuration and metrics references.
	$(GO) test -run 'Reference$$' ./cmd/varve -update

.PHONY: dashboards
dashboards: ## Regenerate the Grafana dashboards.
	$(GO) run ./deploy/grafana deploy/grafana/dashboards

.PHONY: proto
proto: ## Regenerate code from proto/*.proto (needs protoc).
	$(INSTALL_TOOL) google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
	$(INSTALL_TOOL) google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
	PATH=$(CURDIR)/.tools/bin:$$PATH protoc -I proto --go_out=. --go_opt=module=github.com/varvedb/varve \
	  --go-grpc_out=. --go-grpc_opt=module=github.com/varvedb/varve proto/*.proto
