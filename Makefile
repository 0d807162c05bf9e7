# Bare `make` prints the targets.
SHELL := /bin/bash
GO ?= go
# Label sets as numbers of strings that are kept once: half the memory of a series. The
# code builds and passes without the tag as well; see benchmarks/README.md.
export GOFLAGS := $(strip $(GOFLAGS) -tags=dedupelabels)
VERSION ?= $(shell git describe --tags --always --dirty 2>/dev/null)
LDFLAGS := -s -w -X main.version=$(VERSION)
FUZZTIME ?= 30s

.PHONY: help
help: ## print the targets
	@awk -F':.*## ' '/^[a-z0-9-]+:.*## /{printf "  make %-10s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.PHONY: run
run: build ## run Varve on 127.0.0.1:9433 with its data in ./data
	@./bin/varve

.PHONY: demo
demo: build ## run Varve with a simulated GPU fleet beside it (Ctrl-C ends both)
	./scripts/demo.sh

.PHONY: cluster
cluster: build ## run a cluster of eight processes on loopback with a simulated GPU fleet (Ctrl-C ends all)
	./scripts/cluster.sh

.PHONY: build
build: ## build bin/varve and bin/fleetgen
	CGO_ENABLED=0 $(GO) build -trimpath -ldflags '$(LDFLAGS)' -o bin/ ./cmd/...

.PHONY: tools
tools: ## fetch what some tests compare with: two Prometheus, into .tools
	./scripts/tools.sh

.PHONY: test
test: ## run all tests
	$(GO) vet -stdmethods=false ./...  # Prometheus' iterators have a Seek of their own
	$(GO) test -vet=off -timeout 20m ./e2e ./...  # the longest first

.PHONY: race
race: ## run all tests with the race detector, in the binaries under test, too
	VARVE_RACE=1 $(GO) test -race -short -timeout 40m ./...

.PHONY: soak
soak: ## kill -9 under load a hundred times, real Prometheus and a pair of twins for ten minutes each, a minute of overload
	VARVE_SOAK=1 $(GO) test -count=1 -timeout 60m -v -run 'TestKill|TestEndToEnd|TestOverload|TestTwins' ./e2e

.PHONY: explore
explore: ## run the random tests of queries and of old days with ten new seeds; VARVE_SEED repeats a run
	VARVE_SOAK=1 $(GO) test -count=10 -timeout 60m -run 'TestOracle|TestWindowsAgree|TestLifeOf|Unreliable' ./querier

.PHONY: faults
faults: ## let a hundred things happen to a cluster in network namespaces (takes root); VARVE_SEED repeats a run
	VARVE_FAULTS=100 $(GO) test -count=1 -timeout 60m -v -run 'TestClusterFaults' ./e2e

.PHONY: gossip300
gossip300: ## start 300 gossip members in one process and tell how soon all know all, a change, and a death
	VARVE_SOAK=1 $(GO) test -count=1 -timeout 20m -v -run 'TestConverge' ./cluster/gossip

.PHONY: fuzz
fuzz: ## fuzz every decoder that meets the network or a damaged disk, FUZZTIME each
	@set -e; grep -rl --include='*_test.go' '^func Fuzz' . | while read -r f; do \
	  for t in $$(grep -oE '^func Fuzz[A-Za-z0-9_]*' $$f | cut -d' ' -f2); do \
	    echo "== $$t in $$(dirname $$f)"; $(GO) test -run '^$$' -fuzz "^$$t$$" -fuzztime $(FUZZTIME) ./$$(dirname $$f); \
	  done; done

.PHONY: bench
bench: ## run the Go benchmarks beside the hot functions
	$(GO) test -run '^$$' -bench . -benchmem ./pkg/... ./distributor/... ./ingester/... ./querier/...

.PHONY: lint
lint: ## gofmt, vet, and the rules of who imports whom
	@out=$$(gofmt -l .); if [ -n "$$out" ]; then echo "not gofmt-clean:"; echo "$$out"; exit 1; fi
	$(GO) vet -stdmethods=false ./...  # Prometheus' iterators have a Seek of their own
	$(GO) mod tidy -diff
	$(GO) test -run 'TestImports' ./cmd/varve

.PHONY: proto
proto: ## generate code from proto/*.proto (needs Debian's protobuf-compiler)
	GOFLAGS= GOBIN=$(CURDIR)/.tools/bin $(GO) install google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
	GOFLAGS= GOBIN=$(CURDIR)/.tools/bin $(GO) install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
	PATH=$(CURDIR)/.tools/bin:$$PATH protoc -I proto --go_out=. --go_opt=module=github.com/varvedb/varve \
	  --go-grpc_out=. --go-grpc_opt=module=github.com/varvedb/varve proto/*.proto
