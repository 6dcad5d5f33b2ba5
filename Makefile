# Requires Python >= 3.15, git and make. All paths are relative and quoted, so the repository's path may contain spaces.
# Tools run through .venv/bin/python, because the shebang line of a console script does not support such paths.

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.NOTPARALLEL:
.PHONY: help venv demo demo-cluster recording shop kitt edge photos failover screenshots fmt services services-stop images clean
.PHONY: bench bench-actors bench-scheduling bench-parts bench-check
.PHONY: check lint docs reference test test-smoke test-system test-swarm test-lowest test-latest test-compatibility test-full coverage simulate soak
.PHONY: test-deploy test-kubernetes test-arm64
.PHONY: secrets certs label doctor up update status rabbitmq redis scale logs backup restore down

CHECK_VERSION := import sys; sys.exit(sys.version_info < (3, 15))
# Use the first interpreter that runs and is recent enough. A version manager's shim can exist but fail to run.
PYTHON ?= $(shell for python in python3.15 python3; do \
	"$$python" -c '$(CHECK_VERSION)' >/dev/null 2>&1 && echo "$$python" && break; done)

ARGS ?=
PY := .venv/bin/python
# Enable bytecode caching. Without it, each of the hundreds of test processes would recompile its imports.
export PYTHONDONTWRITEBYTECODE :=
PIP := $(PY) -m pip --disable-pip-version-check --quiet --quiet
# Install this package. Argument: an extra. uv is five times faster than pip, but it ignores pip's configuration, so
# fall back to pip if uv fails, for example when only a private index is reachable.
install = $(PIP) install -c constraints.txt uv \
	&& $(PY) -m uv pip install --quiet -p $(PY) -c constraints.txt -e '.[web,$(1)]' \
	|| $(PIP) install --no-compile -c constraints.txt -e '.[web,$(1)]'

# Stamp names include a checksum of this directory's path, because a moved or copied environment must be reinstalled.
HERE := $(shell pwd | cksum | cut -d ' ' -f 1)
RUNTIME := .venv/.installed-runtime-$(HERE)
TEST := .venv/.installed-test-$(HERE)
COMPILED := .venv/.compiled-$(HERE)
DEV := .venv/.installed-dev-$(HERE)
DOCS := .venv/.installed-docs-$(HERE)
THEIRS := .venv-bench/.installed-$(HERE)

# Tests spend much of their time waiting, so there are more workers than cores on a small machine. Each worker takes one
# file at a time, in collection order. The default order, by number of tests, would start the longest files last.
WORKERS ?= 4
BY_FILE := --dist loadfile --no-loadscope-reorder

# Run a command and print its duration. Arguments: the name of the stage, then the command.
STAGE := sh .ci/stage
SUBMAKE := $(MAKE) --no-print-directory
FAST := -m "not system and not expensive and not slow"

# If ARGS starts with an area, its slow tests run too.
AREA := $(filter tests/% ./tests/%,$(firstword $(ARGS)))
SYSTEM := $(if $(AREA),(system or expensive or slow),(system or expensive) and not slow)
ALONE := $(if $(AREA),alone or swarm,alone and not slow)

# The pytest options that give each worker a dedicated RabbitMQ and Redis. Argument: the workers' interpreter.
own-services = $(BY_FILE) --tx '$(WORKERS)*popen//python=$(PY) -m tests.services run -- $(1)'
# The pytest option that saves each test's outcome and duration. Argument: the name of the file.
report = --junit-xml build/tests/$(1).xml
# pytest exits with 5 if it selects no test, and a selection may have only one kind of test.
allow-empty = $(if $(ARGS),[ $$? = 5 ],false)

# Run a command with each of the given stores. Arguments: names from tests/services/releases.py, and the command.
on-stores = for store in $(1); do echo "== $$store"; FOGACTORS_TEST_STORE=$$store $(2) || exit 1; done

STORES ?= $(shell $(PY) -c 'from tests.services.releases import STORES; print(*STORES)')
MATRIX_STORES := redis-7.0 valkey-9.1
STORE_TESTS := $(addprefix tests/store/test_,capabilities.py contract*.py redis_access.py)
STORE_SYSTEM_TESTS := tests/runtime/test_compatibility.py $(addprefix tests/features/,flows/test_processes.py steps/test_processes.py)

SCENARIOS := $(PY) -m pytest tests/swarm/test_scenarios.py
CLUSTER_SCENARIOS := $(addprefix tests/roles/sentinel/test_,deleted_topology.py isolation.py repair.py)
TLS_SCENARIOS := cold_start or deploy_status or console or tier_memory or durable_actor or site or (killing_all_brokers and 1)
STORE_SCENARIOS := $(PY) -m pytest tests/swarm/test_store_scenarios.py
PROCEDURE_SCENARIOS := $(PY) -m pytest tests/swarm/test_procedure_scenarios.py

# A line that starts with `##@` is a heading, and the text after a target's `##` is its description.
help:
	@echo "Usage: make TARGET [ARGS=...]"
	@awk -F ':.*## ' '/^##@ / { printf "\n%s:\n", substr($$0, 5) } \
		/^[a-z0-9-]+:.*## / { printf "  %-18s  %s\n", $$1, $$2 }' Makefile

##@ Try it

demo: $(RUNTIME) ## Run a job on three nodes, and kill a node and the servers, e.g. make demo ARGS=--keep
	@$(PY) -m fogactors demo $(ARGS)

# This target has no prerequisites, so that it states its requirements before anything is installed.
demo-cluster: ## Run the same job on three RabbitMQ nodes, and kill the master (requires root on Debian)
	@echo "This demo requires root on Debian, 2 GiB of memory and 1 GB of disk space." >&2
	@echo "The first run installs Python packages into .venv and debootstrap with apt," >&2
	@echo "and downloads RabbitMQ and Redis into $${XDG_CACHE_HOME:-~/.cache}/fogactors." >&2
	@[ "$$(id -u)" = 0 ] || { echo "Run it as root, or run 'make demo', which needs no privileges." >&2; exit 2; }
	@$(SUBMAKE) --silent $(TEST) >&2
	@$(PY) -m tests.cli.demo.cluster $(ARGS)

shop: $(RUNTIME) ## Run the example in examples/shop, on the embedded broker or on RabbitMQ
	@cd examples/shop && FOGACTORS_URL=$${FOGACTORS_URL:-memory://} ../../$(PY) shop.py

kitt: $(RUNTIME) ## Run the example in examples/kitt, on the embedded broker or on RabbitMQ
	@$(PY) -m examples.kitt

edge: $(RUNTIME) ## Run the example in examples/edge: MQTT sensors, a camera, an outage and a model update
	@$(PIP) install -c constraints.txt paho-mqtt pillow
	@cd examples/edge && ../../$(PY) -m demo $(ARGS)

photos: $(RUNTIME) ## Run the example in examples/photos: upload images, and get a contact sheet
	@$(PIP) install -c constraints.txt pillow
	@$(PY) examples/photos/web.py $(ARGS)

##@ Develop

venv: $(DEV) $(DOCS) ## Create the virtual environment in .venv and install the development tools

fmt: $(DEV) ## Format the code and apply automatic lint fixes
	@$(PY) -m ruff check --fix --quiet --exit-zero .
	@$(PY) -m ruff format .

check: lint ## Check formatting, lint, import rules and types
	@echo "== types"
	@$(PY) -m basedpyright

lint: $(DEV)
	@echo "== format"
	@$(PY) -m ruff format --check .
	@echo "== lint"
	@$(PY) -m ruff check .
	@echo "== imports"
	@$(PY) .venv/bin/lint-imports --no-cache --no-logo

# Always read every source file, because an incremental build does not repeat the warnings of unchanged files.
# The source directory is the repository root; docs/conf.py explains why.
docs: $(DOCS) ## Build the documentation site in build/docs; warnings and broken links fail the build
	@$(PY) -m sphinx --quiet --fail-on-warning --fresh-env --conf-dir docs --doctree-dir build/doctrees . build/docs
	@echo "Open build/docs/index.html in a browser."

reference: $(DEV) ## Regenerate the generated pages in docs/reference from the code
	@$(PY) -m docs.reference_pages

services: $(DEV) ## Start RabbitMQ and Redis and print their URLs (set RABBITMQ=4.0 for the older version)
	@$(PY) -m tests.services start

services-stop: $(DEV) ## Stop the servers that `make services` started
	@$(PY) -m tests.services stop

clean: ## Remove the virtual environments, build output and caches
	@rm -rf .venv .venv-bench build dist fogactors.egg-info .pytest_cache .ruff_cache .hypothesis
	@find . -name .git -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +

##@ Test

# This target must change nothing outside the repository, except for temporary files and package caches.
test: $(COMPILED) ## Run the fast tests and a smoke test (about 3 minutes), e.g. make test ARGS=tests/core
	@$(STAGE) "fast tests" $(PY) -m pytest $(BY_FILE) -n $(WORKERS) $(call report,fast) $(FAST) $(ARGS)

test-smoke: $(TEST) ## Download RabbitMQ and Redis (with Docker, or as root with apt) and run the smoke test on them
	@$(PY) -m tests.services fetch
	@$(PY) -m pytest tests/test_smoke.py

test-system: $(DEV) ## Run the system tests, or all those of an area, e.g. make test-system ARGS=tests/edge
	@failed=0; \
	$(STAGE) "system tests" $(PY) -m pytest $(call own-services,$(PY)) $(call report,system) \
		-m "$(SYSTEM) and not alone and not swarm" $(ARGS) || $(allow-empty) || failed=1; \
	$(STAGE) "tests that need the whole machine" $(PY) -m pytest $(call report,alone) \
		-m "$(ALONE)" $(ARGS) || $(allow-empty) || failed=1; \
	exit $$failed

test-swarm: $(DEV) ## Deploy the guide's application on a one-host Docker Swarm (requires root on Debian)
	@$(STAGE) "one-host Docker Swarm" $(PY) -m pytest $(call report,swarm) tests/swarm -m "swarm and not slow"

coverage: $(DEV) ## Measure the branch coverage of CI's tests, and what each test adds to the cheaper ones
	@$(PY) -m tests.overlap $(SUBMAKE) --keep-going test test-system

simulate: $(DEV) ## Simulate the whole system under faults, e.g. make simulate ARGS="--seeds 1000"
	@$(PY) -m tests.simulation $(ARGS)

soak: $(DEV) ## Run every feature together under faults for an hour (requires root), e.g. make soak ARGS=rabbitmq
	@$(PY) -m bench.soak $(ARGS)

# The images pin their own dependencies.
test-lowest: ## Run the tests with the oldest dependencies that pyproject.toml allows
test-latest: ## Run the tests with the newest dependencies, instead of those in constraints.txt
test-lowest test-latest: test-%: $(DEV)
	@$(PY) -m tests.dependencies $* $(call own-services,.venv/python-$*/bin/python) \
		--ignore tests/images -m "not slow and not swarm and not alone" $(ARGS)

test-compatibility: $(DEV) ## Test every supported broker and store, e.g. make test-compatibility STORES=valkey-9.1
	@$(call on-stores,$(STORES),$(PY) -m tests.services run -- $(PY) -m pytest $(STORE_TESTS) $(STORE_SYSTEM_TESTS) \
		-m services -k "not TestBroker")
	@$(call on-stores,$(filter $(MATRIX_STORES),$(STORES)),$(PY) -m tests.services run --redis -- $(PY) -m pytest \
		tests/store/test_equivalence.py -m "not slow")
	@echo "== brokers"
	@$(PY) -m tests.services run -- $(PY) -m pytest tests/runtime/test_compatibility.py -k TestBroker

test-deploy: $(DEV) ## Deploy and change the guide's application on three hosts and on one (requires root on Debian)
	@$(PY) -m pytest tests/swarm/test_application_scenarios.py tests/swarm/test_one_host_scenarios.py $(ARGS)

test-kubernetes: $(DEV) ## Install and upgrade the Helm chart on a local Kubernetes (requires root on Debian, and micromamba)
	@$(PY) -m pytest tests/platforms/test_kubernetes.py $(ARGS)

test-arm64: $(DEV) ## Run the wheel on emulated arm64 (requires root on Debian, and Linux 6.7)
	@$(PY) -m pytest tests/platforms/test_arm64.py $(ARGS)

test-full: check docs ## Run everything, including the slow tests, the version matrix and all Swarm scenarios
	@$(STAGE) "all tests" $(PY) -m tests.services run -- $(PY) -m pytest -m "not swarm" $(ARGS)
	@$(STAGE) "all tests on RabbitMQ 4.0" $(PY) -m tests.services run --rabbitmq 4.0 --redis -- \
		$(PY) -m pytest -m services $(ARGS)
	@$(STAGE) "simulation" $(PY) -m tests.simulation --seeds 1000
	@$(STAGE) "stores" $(SUBMAKE) test-compatibility
	@$(STAGE) "oldest dependencies" $(SUBMAKE) test-lowest
	@$(STAGE) "newest dependencies" $(SUBMAKE) test-latest
	@$(STAGE) "Swarm testbed" $(PY) -m pytest --ignore-glob 'tests/swarm/*_scenarios.py' -m swarm $(ARGS)
	@$(STAGE) "deployments" $(SUBMAKE) test-deploy
	@$(STAGE) "Swarm scenarios" $(SUBMAKE) failover

##@ Benchmark

# The libraries that we benchmark against get a separate environment, which keeps their dependencies out of .venv.
$(THEIRS): $(PY) bench/requirements.txt pyproject.toml
	@echo "Installing Celery, Dask, Dramatiq, Taskiq, FastStream and Repid into .venv-bench"
	@$(PY) -m venv --clear .venv-bench
	@.venv-bench/bin/python -m pip --disable-pip-version-check --quiet install -r bench/requirements.txt -e .
	@touch $@

bench: $(DEV) $(THEIRS) ## Compare with Celery, Dramatiq and others on a real RabbitMQ, e.g. make bench BENCH=everyday
	@for part in $(or $(BENCH),everyday wide compare drain features); do \
		echo "== bench/$$part.py"; $(PY) -m tests.services run -- $(PY) "bench/$$part.py" $(ARGS) || exit 1; done

bench-actors: $(DEV) ## Compare durable actors with tasks and with Ray, e.g. make bench-actors ARGS=--quick
	@$(PY) -m tests.services run -- $(PY) bench/actors.py $(ARGS)

bench-scheduling: $(DEV) $(THEIRS) ## Compare scheduling with Celery and Dask, e.g. make bench-scheduling ARGS=mixed
	@$(PY) -m tests.services run -- $(PY) bench/scheduling.py $(ARGS)

bench-parts: $(DEV) ## Benchmark each component: actors, bus, executor, task queues, RPC, `fogactors up` and the console
	@for part in core bus taskqueue rpc up history console; do \
		echo "== bench/$$part.py"; $(PY) -m tests.services run -- $(PY) "bench/$$part.py" || exit 1; done

bench-check: $(DEV) ## Fail if the CPU cost of the executor or the bus has regressed, relative to aio-pika
	@$(PY) -m tests.services run -- $(PY) bench/bus.py --check

failover: $(DEV) ## Inject faults into a local five-host Swarm and write build/failover.md (requires root on Linux)
	@mkdir -p build
	@export FOG_FAILOVER=build/failover.json FOG_SWARM_RATE=$${FOG_SWARM_RATE:-100}; failed=0; \
	$(SCENARIOS) $(ARGS) || failed=1; \
	FOG_SWARM_RATE=500 $(SCENARIOS) -m overload $(ARGS) || failed=1; \
	FOG_SWARM_RABBITMQ=4.0 $(SCENARIOS) -m versions $(ARGS) || failed=1; \
	FOG_SWARM_TLS=on $(SCENARIOS) -k "$(TLS_SCENARIOS)" $(ARGS) || failed=1; \
	$(STORE_SCENARIOS) $(ARGS) || failed=1; \
	FOG_SWARM_TLS=on $(PROCEDURE_SCENARIOS) $(ARGS) || failed=1; \
	$(PY) -m pytest $(CLUSTER_SCENARIOS) $(ARGS) || failed=1; \
	$(PY) -m tests.swarm.failover build/failover.json; exit $$failed

##@ Regenerate pictures

recording: $(TEST) ## Regenerate the README's recording of the demo, docs/images/demo.svg
	@$(PY) -m tests.cli.demo.recording docs/images/demo.svg

screenshots: $(DEV) ## Regenerate the console screenshots in docs/images/console
	@FOG_SCREENSHOTS=build/screenshots $(PY) -m pytest tests/console/test_story.py tests/console/test_pictures.py
	@for name in overview timeline; do cp "build/screenshots/$$name.png" docs/images/console; done

##@ Deploy to Docker Swarm

# These targets run `fogactors deploy` in this directory (see docs/operate/swarm.md). Pass options in ARGS,
# e.g. make label ARGS="--worker1 host4".
secrets: $(RUNTIME) ## Generate any passwords that are missing from .env
	@$(PY) -m fogactors deploy secrets $(ARGS)

certs: $(RUNTIME) ## Create a private CA and a server certificate for TLS
	@$(PY) -m fogactors deploy certs $(ARGS)

label: $(RUNTIME) ## Label the Swarm nodes to pin each broker to the host that has its volume
	@$(PY) -m fogactors deploy label $(ARGS)

images: $(RUNTIME) ## Build the three container images
	@$(PY) -m fogactors deploy build $(ARGS)

doctor: $(RUNTIME) ## Check the Swarm before deploying: labels, engines, CPU, memory, disk and ports
	@$(PY) -m fogactors deploy doctor $(ARGS)

up: $(RUNTIME) ## Deploy the stack, or apply changes to all services at once
	@$(PY) -m fogactors deploy up --all-at-once $(ARGS)

update: $(RUNTIME) ## Apply changes to the stack with a rolling update, one broker at a time
	@$(PY) -m fogactors deploy up $(ARGS)

scale: $(RUNTIME) ## Set the number of executors for a tier, e.g. make scale ARGS="fog-node-1=3"
	@$(PY) -m fogactors deploy scale $(ARGS)

down: $(RUNTIME) ## Stop the stack and keep its volumes
	@$(PY) -m fogactors deploy down $(ARGS)

##@ Operate the Swarm stack

status: $(RUNTIME) ## Show the stack's problems, services and hosts
	@$(PY) -m fogactors deploy status $(ARGS)

rabbitmq: $(RUNTIME) ## Show the health of the RabbitMQ cluster
	@$(PY) -m fogactors deploy rabbitmq $(ARGS)

redis: $(RUNTIME) ## Check that Redis is responding, and show the members of a replicated Redis
	@$(PY) -m fogactors deploy redis $(ARGS)

logs: $(RUNTIME) ## Show the logs of the stack's containers, e.g. make logs ARGS="redis --follow"
	@$(PY) -m fogactors deploy logs $(ARGS)

backup: $(RUNTIME) ## Back up the Redis data and the broker definitions to backups/
	@$(PY) -m fogactors deploy backup $(ARGS)

restore: $(RUNTIME) ## Restore a backup, e.g. make restore ARGS="backups/20260101T000000Z --yes"
	@$(PY) -m fogactors deploy restore $(ARGS)

# The virtual environment

# Replace an environment whose Python is too old.
ifeq ($(shell $(PY) -c '$(CHECK_VERSION)' 2>/dev/null && echo ok),)
.PHONY: $(PY)
endif

$(PY):
	@python="$(PYTHON)"; \
	if [ -z "$$python" ]; then \
		echo "fogactors requires Python >= 3.15, which was not found; specify it with: make PYTHON=/path/to/python" >&2; exit 1; fi; \
	if ! "$$python" -c '$(CHECK_VERSION)' 2>/dev/null; then \
		echo "$$python does not run or is older than Python 3.15; specify another with: make PYTHON=/path/to/python" >&2; \
		exit 1; fi; \
	if ! "$$python" -c 'import ensurepip, venv' 2>/dev/null; then \
		echo "$$python cannot create environments: venv or ensurepip is missing (Debian: apt install python3.15-venv)" >&2; \
		exit 1; fi; \
	echo "Creating the environment in .venv with $$("$$python" -V)"; \
	"$$python" -m venv --clear .venv || { rm -rf .venv; echo "the environment could not be created" >&2; exit 1; }

$(RUNTIME): $(PY) pyproject.toml constraints.txt
	@echo "Installing fogactors and its dependencies into .venv"
	@$(PIP) install -c constraints.txt -e '.[web]'
	@touch $@

$(TEST): $(PY) pyproject.toml constraints.txt
	@echo "Installing fogactors and the test dependencies into .venv"
	@$(call install,test)
	@touch $(RUNTIME) $@

# Collect the tests once, in two halves, because every worker would otherwise compile them.
# Collection errors are ignored here, because the test run reports them.
$(COMPILED): $(TEST)
	@echo "Compiling the tests"
	@for half in a-l m-z; do \
		$(PY) -m pytest --collect-only $(FAST) --ignore-glob "tests/[$$half]*" >/dev/null 2>&1 & done; wait
	@touch $@

$(DEV): $(TEST)
	@echo "Installing the development tools into .venv"
	@$(call install,dev)
	@touch $@

$(DOCS): $(RUNTIME)
	@echo "Installing the documentation tools into .venv"
	@$(call install,docs)
	@touch $@
