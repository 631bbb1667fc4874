# Every command of the project. All output stays inside this checkout.
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
MAKEFLAGS += --no-print-directory
SHELL := /bin/sh

PYTHON ?= python3.15

VENV := .venv
TOOLS_VENV := .venv-tools
BENCH_VENV := .venv-bench
RUN := $(VENV)/bin
# The number of parallel test processes. ARGS is passed to the target's command.
WORKERS ?= 3
ARGS ?=
PYTEST = $(RUN)/python -m pytest -n $(WORKERS) --dist worksteal

# Tests start hundreds of Python processes. Without cached bytecode, each one compiles the source again.
unexport PYTHONDONTWRITEBYTECODE

# Keep the tools' caches inside the checkout.
export BUF_CACHE_DIR := $(CURDIR)/$(VENV)/cache/buf
export PYRIGHT_PYTHON_CACHE_DIR := $(CURDIR)/$(VENV)/cache/pyright
export PYRIGHT_PYTHON_IGNORE_WARNINGS := 1

##@ Start here

.PHONY: demo
demo: $(VENV)/.demo-ready ## Run four orders through the example shop and audit the results
	@$(RUN)/python -m tools.demos.shop $(ARGS)

.PHONY: test
test: $(VENV)/.ready ## Run all but the slow tests; ARGS="-m timeline", "-k name" or a path selects from all tests
	@$(PYTEST) --tier=fast $(ARGS)

.PHONY: check
check: check-style check-types check-imports check-protos check-fresh check-tidy ## Run all static checks
	@echo "check: all good"

.PHONY: format
format: $(VENV)/.ready ## Format the code and apply ruff's fixes
	@$(RUN)/ruff check --quiet --fix-only
	@$(RUN)/ruff format --quiet

.PHONY: docs
docs: $(TOOLS_VENV)/.ready ## Build the manual into build/docs; any warning fails the build
	@PATH="$(CURDIR)/$(TOOLS_VENV)/bin:$$PATH" NO_MKDOCS_2_WARNING=1 mkdocs build $(ARGS)

##@ Examples

.PHONY: wallet-demo
wallet-demo: $(VENV)/.ready ## Run 300 overlapping transfers without locks and with them; WALLET_POSTGRES_URL selects two nodes
	@$(RUN)/python -m tools.demos.wallet $(ARGS)

.PHONY: billing-demo
billing-demo: $(VENV)/.ready ## Renew 100 subscriptions through two crashes; BILLING_POSTGRES_URL selects PostgreSQL
	@$(RUN)/python -m tools.demos.billing

.PHONY: examples
examples: $(VENV)/.ready ## Run a checkout, a trip and a provisioning saga, each to success and to failure
	@$(RUN)/python -m control_flow

.PHONY: stack-demo
stack-demo: $(VENV)/.ready ## Run four orders through a Django shop with an embedded coordinator, and audit them
	@$(RUN)/python -m tools.demos.django_shop

.PHONY: fulfilment-demo
fulfilment-demo: $(VENV)/.ready ## Run four orders that fan out into shipment sagas, and audit them
	@$(RUN)/python -m tools.demos.fulfilment

.PHONY: repair-demo
repair-demo: $(VENV)/.ready ## Correct the address of a stopped saga, which then commits with its first payment
	@$(RUN)/python -m tools.demos.repair

.PHONY: agent-demo
agent-demo: $(VENV)/.ready ## Run four orders through an ADK agent pipeline and audit the results
	@$(RUN)/python -m tools.demos.agent_shop.pipeline

.PHONY: langgraph-demo
langgraph-demo: $(VENV)/.ready ## Run four orders through a LangGraph graph that waits for approval, and audit them
	@$(RUN)/python -m tools.demos.agent_shop.graph

.PHONY: trace-demo
trace-demo: $(VENV)/.ready $(if $(filter --jaeger,$(ARGS)),.tools/bin/jaeger) ## Show and check the traces of six orders; ARGS=--jaeger leaves them in a running Jaeger
	@$(RUN)/python -m tools.demos.shop.traces $(ARGS)

##@ Tests

.PHONY: test-fast
test-fast: $(VENV)/.ready ## Run the quick unit and model tests
	@$(PYTEST) --tier=fast $(if $(filter -m% -k%,$(ARGS)),,--suite=unit --suite=model) $(ARGS)

.PHONY: test-slow
test-slow: $(VENV)/.ready ## Run the slow tests, with a fixed sample of each large sweep
	@$(PYTEST) --tier=slow $(ARGS)

.PHONY: test-exhaustive
test-exhaustive: $(VENV)/.ready ## Run the rest of the large sweeps, and the longest tests
	@$(PYTEST) --tier=exhaustive $(ARGS)

.PHONY: test-all
test-all: $(VENV)/.ready ## Run every test
	@$(PYTEST) $(ARGS)

.PHONY: durations
durations: $(VENV)/.ready ## Run the modules in ARGS, and store their times for CI's budget in .ci/durations.tsv
	@$(if $(ARGS),,$(error Name the modules or folders to measure, as in ARGS=tests/sdk/http))
	@$(PYTEST) --record-durations $(ARGS)

.PHONY: test-matrix
test-matrix: $(TOOLS_VENV)/.ready ## Test the wheel with each extra alone, and with the oldest and newest dependencies and databases (needs micromamba)
	@$(TOOLS_VENV)/bin/python tools/matrix.py $(ARGS)

.PHONY: conformance
conformance: $(VENV)/.ready ## Test the ledger, barrier and outbox on every database and session type
	@$(PYTEST) --suite=conformance $(ARGS)

# tests/support/mysql.py describes the variables that select another server, driver or isolation level.
TEST_MYSQL ?= mariadbd
MYSQL_SUITES := tests/sdk/barrier/conformance tests/sdk/outbox tests/sdk/mysql tests/sdk/django/test_barrier.py tests/sdk/django/test_outbox.py \
	tests/sdk/django/test_caught_errors.py \
	tests/system/docs/test_mysql.py tests/system/docs/test_stack_demo.py tests/system/compatibility/test_stored_files.py

.PHONY: test-mysql
test-mysql: $(VENV)/.ready ## Test the barrier and outbox on MariaDB; TEST_MYSQL=mysqld selects MySQL
	@TEST_MYSQL=$(TEST_MYSQL) $(PYTEST) $(MYSQL_SUITES) $(ARGS)

.PHONY: coverage
coverage: $(VENV)/.ready ## Run all but the slow tests, and write a coverage report to build/coverage
	@$(RUN)/coverage erase
	@$(RUN)/coverage run -m pytest -n $(WORKERS) --dist worksteal --tier=fast $(ARGS); code=$$?; \
		$(RUN)/coverage combine -q && $(RUN)/coverage html -d build/coverage/html && \
		echo "coverage: percent=$$($(RUN)/coverage report --format=total)" && exit $$code

##@ Static checks

.PHONY: check-style
check-style: $(VENV)/.ready ## Check lint rules and formatting (ruff)
	@$(RUN)/ruff check --quiet
	@$(RUN)/ruff format --check --quiet || { echo "ruff format: some files are not formatted; run 'make format'"; exit 1; }

.PHONY: check-types
check-types: check-mypy check-pyright ## Check types (strict mypy and pyright)

.PHONY: check-mypy check-pyright
check-mypy check-pyright: check-%: $(VENV)/.ready
	@$(RUN)/$*

.PHONY: check-imports
check-imports: $(VENV)/.ready ## Check import layers and cycles (import-linter)
	@$(RUN)/lint-imports tools/import_contracts.toml --no-logo --cache-dir $(VENV)/cache/import-linter

.PHONY: check-protos
check-protos: $(VENV)/.ready ## Lint the protos (buf)
	@$(RUN)/buf lint

.PHONY: check-fresh
check-fresh: $(VENV)/.ready ## Check that generated code and docs are up to date
	@$(RUN)/python tools/generate.py --check
	@for tool in tools/draw_*.py; do $(RUN)/python -m tools.$$(basename $$tool .py) --check || exit 1; done

.PHONY: check-tidy
# The typing examples use mypy's cache, so `make -j check` fills it first.
check-tidy: | $(if $(filter check,$(MAKECMDGOALS)),check-mypy)
check-tidy: $(VENV)/.ready ## Check project rules and the SDK's typing examples (tests/static)
	@$(RUN)/python -m pytest -q tests/static

.PHONY: check-github
check-github: $(TOOLS_VENV)/.ready ## Check the workflows, Dependabot's configuration and the issue form (needs actionlint; not part of check)
	@$(TOOLS_VENV)/bin/check-jsonschema --builtin-schema vendor.dependabot .github/dependabot.yml
	@$(TOOLS_VENV)/bin/check-jsonschema --builtin-schema vendor.github-issue-forms .github/ISSUE_TEMPLATE/*.yml
	@PATH="$$PATH:$(CURDIR)/.tools/actionlint/bin" actionlint .github/workflows/*.yml
	@echo "check-github: all good"

##@ Verification

.PHONY: explore
explore: $(VENV)/.ready ## Model-check the core on every scenario (slow)
	@$(RUN)/python -m tests.verification.model.explore $(ARGS)

.PHONY: simulate
simulate: $(VENV)/.ready ## Simulate three nodes under seeded faults; SEEDS=500 sets the number of runs
	@$(RUN)/python -m tests.verification.model.simulation $(if $(SEEDS),--seeds $(SEEDS)) $(ARGS)

.PHONY: generated
generated: $(VENV)/.ready ## Run random sagas under random faults on virtual time; SEEDS=3000 sets the number of runs
	@$(RUN)/python -m tests.verification.generated $(if $(SEEDS),--seeds $(SEEDS)) $(ARGS)

.PHONY: differential
differential: $(VENV)/.ready ## Compare generated payload classes, values and bindings with plain Python
	@$(RUN)/python -m tests.verification.differential $(ARGS)

.PHONY: agent-trees
agent-trees: $(VENV)/.ready ## Run 1,000 seeded ADK agent trees with pauses, failures and restarts
	@$(RUN)/python -m tests.sdk.adk $(ARGS)

.PHONY: fuzz
fuzz: $(VENV)/.ready ## Send 20,000 seeded, mutated requests to both databases, with and without authentication
	@$(RUN)/python -m tests.verification.fuzz $(ARGS)

.PHONY: chaos
chaos: $(VENV)/.ready ## Kill nodes, participants and PostgreSQL under load, then audit (minutes; or ARGS=--short)
	@$(RUN)/python -m tests.verification.chaos $(ARGS)

.PHONY: soak
soak: $(VENV)/.ready ## Run bursts of sagas on default settings, and count repeated work (minutes; ARGS=--short, --functions for only saga functions, --backlog for a long queue, --contention for deadlocks, --starvation for a lack of CPU, or --memory for leaks)
	@$(RUN)/python -m tests.verification.soak $(ARGS)

.PHONY: fault-matrix
fault-matrix: $(VENV)/.ready ## Inject every fault at every call of the example sagas
	@$(RUN)/python -m amends.testing tests.support.faults.shop_world:ORDER tests.support.faults.bank_world:TRANSFER \
		control_flow.audit:CHECKOUT control_flow.audit:TRIP control_flow.audit:PROVISION \
		--workers $(WORKERS) $(ARGS)

.PHONY: planted
planted: $(VENV)/.ready ## Count the planted bugs that the fault matrix finds, and its false alarms
	@$(RUN)/python -m tests.verification.planted --workers $(WORKERS) $(ARGS)

.PHONY: documented-programs
documented-programs: $(VENV)/.ready ## Run the previous release's documented programs on this code; ARGS=--sample runs CI's part
	@$(RUN)/python -m tests.verification.documented_programs -n $(WORKERS) --dist worksteal $(ARGS)

.PHONY: redeploy
redeploy: $(VENV)/.ready ## Deploy everyday edits while sagas run, and check their values and the warnings
	@$(RUN)/python -m tests.verification.redeploy $(ARGS)

##@ Benchmarks

.PHONY: bench
bench: $(VENV)/.ready ## Measure throughput and latency; QUICK=1 starts the processes once instead of three times
	@$(RUN)/python -m benchmarks.bench $(if $(filter 1,$(QUICK)),--starts 1) $(ARGS)

.PHONY: bench-cost
bench-cost: $(VENV)/.ready ## Count bytecodes, statements and messages per saga, and fail above the recorded counts
	@$(RUN)/python -m benchmarks.bench_cost $(ARGS)

.PHONY: bench-peers
bench-peers: $(VENV)/.ready ## Compare with the previous release, DBOS and Restate (Restate needs npm, unshare and ip)
	-@$(MAKE) -sk $(BENCH_VENV)/.ready .tools/restate/package-lock.json
	@$(RUN)/python -m benchmarks.bench_peers $(ARGS)

.PHONY: bench-growth
bench-growth: $(VENV)/.ready ## Measure growth with concurrency, steps, payloads, history and backlog (6 GB of disk)
	@$(RUN)/python -m benchmarks.bench_growth $(ARGS)

.PHONY: bench-limits
bench-limits: $(VENV)/.ready ## Run every limit at a tenth, in full and past it, in 512 MiB; ARGS="'fan_out*'" selects cases
	@$(RUN)/python -m benchmarks.bench_limits $(ARGS)

.PHONY: bench-waits
bench-waits: $(VENV)/.ready ## Measure 100,000 sleeping saga functions, and loops with 100 and 1,000 waits
	@$(RUN)/python -m benchmarks.bench_waits $(ARGS)

.PHONY: bench-outage
bench-outage: $(VENV)/.ready ## Measure bursts, sagas whose vendor is down, and an unrelated saga (14 minutes; ARGS="--cases hang 3000")
	@$(RUN)/python -m benchmarks.bench_outage $(ARGS)

.PHONY: bench-schedule
bench-schedule: $(VENV)/.ready ## Measure 100,000 idle schedules, and ticks through a kill, on PostgreSQL (ARGS="--due 1000")
	@$(RUN)/python -m benchmarks.bench_schedule $(ARGS)

.PHONY: bench-batch
bench-batch: $(VENV)/.ready ## Cancel a batch of 2,000 lines halfway, after a kill, on PostgreSQL (ARGS="--lines 20000")
	@$(RUN)/python -m benchmarks.bench_batch $(ARGS)

.PHONY: bench-status
bench-status: $(VENV)/.ready ## Measure a poll of a status at 10 and 1,000 steps (1 minute)
	@$(RUN)/python -m benchmarks.bench_status $(ARGS)

.PHONY: bench-keys
bench-keys: $(VENV)/.ready ## Measure signals beside 1,000 and 1,000,000 stored keys (2 minutes)
	@$(RUN)/python -m benchmarks.bench_keys $(ARGS)

.PHONY: bench-reports
bench-reports: $(VENV)/.ready ## Measure the ledger's writes and the CPU time for up to 1,000 long steps that report (4 minutes)
	@$(RUN)/python -m benchmarks.bench_reports $(ARGS)

.PHONY: bench-total-limit
bench-total-limit: $(VENV)/.ready ## Measure how much of a total_concurrency a backlog uses, on one node and on three (2 minutes)
	@$(RUN)/python -m benchmarks.bench_total_limit $(ARGS)

.PHONY: bench-matrix
bench-matrix: $(VENV)/.ready ## Measure the CPU time of a fault matrix sample, of one case and of a rehearsed outage
	@$(RUN)/python -m benchmarks.bench_matrix $(ARGS)

.PHONY: bench-report
bench-report: $(BENCH_VENV)/.ready ## Redraw the performance page from whichever of bench, bench-peers, bench-growth and bench-cost have run
	@$(BENCH_VENV)/bin/python -m benchmarks.report

.PHONY: bench-list
bench-list: $(VENV)/.ready ## Measure lists of a million sagas on both databases (several minutes, 6 GB of disk)
	@$(RUN)/python -m benchmarks.bench_list $(ARGS)

.PHONY: bench-disk
bench-disk: $(VENV)/.ready ## Measure the ledger's bytes and WAL per saga on both databases
	@$(RUN)/python -m benchmarks.bench_disk $(ARGS)

.PHONY: bench-barrier
bench-barrier: $(VENV)/.ready ## Measure the barrier: one call with and without it, on both databases
	@$(RUN)/python -m benchmarks.bench_barrier $(ARGS)

.PHONY: bench-kafka
bench-kafka: $(VENV)/.ready kafka ## Measure the outbox's relay on Kafka, beside the client alone (1 minute; needs Java 25 and Maven 3.10)
	@$(RUN)/python -m benchmarks.bench_kafka $(ARGS)

.PHONY: bench-telemetry
bench-telemetry: $(VENV)/.ready ## Measure telemetry overhead with healthy and failing backends
	@$(RUN)/python -m benchmarks.bench_telemetry $(ARGS)

.PHONY: drain
drain: $(VENV)/.ready ## Drain COUNT=5000 dead letters with one command at RATE=50 per second
	@DRAIN_COUNT=$(or $(COUNT),5000) DRAIN_RATE=$(or $(RATE),50) $(RUN)/python -m pytest -q --show-capture=no \
		--suite=drain -m drain

##@ Build and maintenance

.PHONY: proto
proto: $(VENV)/.ready ## Generate Python code and stubs from the protos
	@$(RUN)/python tools/generate.py

.PHONY: proto-go
proto-go: $(VENV)/.ready ## Generate the Go code of participants/go from the protos (needs Go)
	@$(RUN)/python tools/generate_go.py

.PHONY: go-participant
go-participant: $(VENV)/.ready ## Build the Go participant for its tests (needs Go)
	@$(RUN)/python -c 'from tests.support.barrier.go_points import built; print(built())'

.PHONY: node-packages
node-packages: $(VENV)/.ready ## Install the npm packages of the guide's Node service for its tests (needs Node)
	@$(RUN)/python -c 'import sys; from tests.support.node.stock_server import install; sys.exit(install() or 0)'

.PHONY: vendor-libraries
vendor-libraries: $(VENV)/.vendors-ready ## Install the heavy client libraries that the slow tests of lost replies use

.PHONY: grpcurl
grpcurl: .tools/bin/grpcurl ## Build the grpcurl that the tests and docs/guides/grpcurl.md use (needs Go)

.PHONY: nats-server
nats-server: .tools/bin/nats-server ## Build the NATS server that the outbox's tests use (needs Go)

.PHONY: kafka
kafka: .tools/kafka/.ready ## Install the Kafka broker that the tests and bench-kafka use (needs Java 25 and Maven 3.10)

.PHONY: trace-picture
trace-picture: $(VENV)/.ready ## Redraw the README's picture of a rollback (needs Chromium and Jaeger 1's jaeger-all-in-one)
	@$(RUN)/python -m tools.trace_picture

.PHONY: jaeger
jaeger: .tools/bin/jaeger ## Build the Jaeger that its test and trace-demo ARGS=--jaeger use (needs Go; ten minutes)

.PHONY: dist
dist: $(TOOLS_VENV)/.ready ## Build the sdist and, from it, the wheel into dist, and check both with twine
	@rm -rf dist
	@$(TOOLS_VENV)/bin/python -m build --quiet --no-isolation
	@$(TOOLS_VENV)/bin/twine check --strict dist/*

.PHONY: lock
lock: $(TOOLS_VENV)/.ready ## Update the lock files; ARGS=--upgrade takes the latest releases (needs PyPI)
	@$(TOOLS_VENV)/bin/python tools/lock.py $(ARGS)

.PHONY: clean
clean: ## Remove all build output, caches and virtual environments
	@rm -rf .venv .venv-* .pytest_tmp .pytest_cache .mypy_cache .ruff_cache .hypothesis .bench .go .node .tools build dist var
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

COMMON_TARGETS := demo test check format docs examples stack-demo trace-demo test-fast bench proto clean help-all

.PHONY: help
help: ## Show the common targets
	@echo "usage: make TARGET [ARGS=...]"
	@awk -F ':.*## ' '/^[a-z][a-z-]*:.*## / && index(" $(COMMON_TARGETS) ", " " $$1 " ") { printf "  %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: help-all
help-all: ## Show every target
	@echo "usage: make TARGET [ARGS=...]"
	@awk -F ':.*## ' '/^##@ / { printf "\n%s\n", substr($$0, 5) } \
		/^[a-z][a-z-]*:.*## / { printf "  %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

GRPCURL_VERSION := v1.9.4
RESTATE_VERSION := 1.8.1
NATS_VERSION := v2.15.4
# This is Jaeger 2.13.0, the last release that has a version as a Go module.
JAEGER_VERSION := v1.76.0

# Go's caches stay inside this checkout unless GOCACHE and GOMODCACHE are set.
GO_SETUP = @command -v go >/dev/null || { echo "Building $(@F) needs Go. Install Go or $(@F)." >&2; exit 1; }; \
	export GOBIN=$(CURDIR)/.tools/bin CGO_ENABLED=0 GOFLAGS="-modcacherw $$GOFLAGS" GOCACHE=$${GOCACHE:-$(CURDIR)/.go/cache} \
	GOMODCACHE=$${GOMODCACHE:-$(CURDIR)/.go/modules}
GO_INSTALL = $(GO_SETUP); go install

.tools/restate/package-lock.json:
	@npm install --silent --ignore-scripts --no-audit --no-fund --prefix $(@D) @restatedev/restate-server@$(RESTATE_VERSION)

.tools/kafka/.ready:
	mvn -q -B -f tests/support/kafka/pom.xml -DoutputDirectory=$(CURDIR)/$(@D) \
		org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies
	@touch $@

.tools/bin/nats-server:
	$(GO_INSTALL) -ldflags="-s -w" github.com/nats-io/nats-server/v2@$(NATS_VERSION)

.tools/bin/grpcurl:
	$(GO_INSTALL) -tags=grpcnotrace -ldflags="-s -w -X main.version=$(GRPCURL_VERSION)" github.com/fullstorydev/grpcurl/cmd/grpcurl@$(GRPCURL_VERSION)

# `go install` refuses Jaeger's module, so an empty module builds it as a tool.
.tools/bin/jaeger: PACKAGE := github.com/jaegertracing/jaeger/cmd/jaeger
.tools/bin/jaeger:
	$(GO_SETUP); rm -rf .go/jaeger && mkdir -p .go/jaeger && cd .go/jaeger && go mod init tools && \
		go get -tool $(PACKAGE)@$(JAEGER_VERSION) && go build -buildvcs=false -ldflags="-s -w" -o $(CURDIR)/$@ $(PACKAGE)

# The version is checked here, because an older Python cannot parse the tools.
HAS_PYTHON = $(shell $(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null && echo yes)
NO_PYTHON = amends needs Python 3.15, but $(PYTHON) is older or missing. Install it, or name it with make PYTHON=PATH
INSTALL = $(if $(HAS_PYTHON),$(PYTHON),$(error $(NO_PYTHON))) tools/environment.py $(@D) --lock $< --stamp $(@F)

$(VENV)/.ready: requirements/dev.txt pyproject.toml tools/environment.py
	@$(INSTALL) --project

$(VENV)/.demo-ready: requirements/demo.txt pyproject.toml tools/environment.py
	@$(INSTALL) --project

$(VENV)/.vendors-ready: requirements/vendors.txt $(VENV)/.ready
	@$(INSTALL)

$(TOOLS_VENV)/.ready: requirements/tools.txt tools/environment.py
	@$(INSTALL)

$(BENCH_VENV)/.ready: requirements/bench.txt tools/environment.py
	@$(INSTALL)
