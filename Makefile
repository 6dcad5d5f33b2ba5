# Needs Python >= 3.11, git and make. All paths are relative and quoted, so the tree may lie below a path with spaces.
# Tools are run as modules of .venv/bin/python: the first line of a console script cannot hold such a path.

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.NOTPARALLEL:
.PHONY: help venv demo shop kitt failover screenshots fmt bench bench-parts bench-check services services-stop images clean
.PHONY: check servers test test-system test-python test-full
.PHONY: secrets certs label doctor up update status rabbitmq redis scale logs backup restore down

# The first that runs and is new enough: a version manager's shim may exist and still fail.
PYTHON ?= $(shell for python in python3.14 python3.13 python3.12 python3.11 python3; do \
	"$$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1 && echo "$$python" && break; done)

ARGS ?=
PY := .venv/bin/python
# Otherwise each of the hundreds of processes that the tests start would compile all that it imports.
export PYTHONDONTWRITEBYTECODE :=
PIP := $(PY) -m pip --disable-pip-version-check --quiet --quiet

# The stamps carry a checksum of the directory: an environment that was moved or copied points to the old place.
HERE := $(shell pwd | cksum | cut -d ' ' -f 1)
RUNTIME := .venv/.installed-runtime-$(HERE)
DEV := .venv/.installed-dev-$(HERE)
THEIRS := .venv-bench/.installed-$(HERE)

# Tests spend much of their time waiting, so there are more workers than cores on a small machine. Each worker takes one
# file at a time, in collection order. The default order, by number of tests, would start the longest files last.
WORKERS ?= 4
BY_FILE := --dist loadfile --no-loadscope-reorder

# Run pytest with a dedicated RabbitMQ and Redis per worker. Argument: options for `tests.services run`.
with-services = $(PY) -m pytest $(BY_FILE) --tx '$(WORKERS)*popen//python=$(PY) -m tests.services run $(1) -- $(PY)'
# Run the tests that need no services. Argument: the Python version.
on-python = $(PY) -m tests.pythons $(1) $(BY_FILE) -n $(WORKERS) --ignore tests/clients \
	-m "not services and not swarm and not slow"

OLDEST_PYTHON := 3.11
NEWEST_PYTHON := 3.14
VERSION ?= $(NEWEST_PYTHON)

SCENARIOS := $(PY) -m pytest tests/swarm/test_scenarios.py

help: ## Print the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-13s  %s\n", $$1, $$2 }' Makefile

demo: $(RUNTIME) ## Run the main job on real files, e.g. make demo ARGS="~/src --out results.jsonl"
	@$(PY) -m fogactors demo $(ARGS)

shop: $(RUNTIME) ## Run the program of examples/shop, with a broker inside or on a RabbitMQ
	@cd examples/shop && ../../$(PY) shop.py

kitt: $(RUNTIME) ## Run the services of examples/kitt, with a broker inside or on a RabbitMQ
	@$(PY) -m examples.kitt

check: $(DEV) ## Check formatting, lint, import rules and types
	@echo "== format"
	@$(PY) -m ruff format --check .
	@echo "== lint"
	@$(PY) -m ruff check .
	@echo "== imports"
	@$(PY) .venv/bin/lint-imports --no-cache --no-logo
	@echo "== types"
	@$(PY) -m basedpyright

# Download in the background, so that the checks run in the meantime.
servers: $(DEV)
	@$(PY) -m tests.services fetch &

test: servers check ## Run the checks and the fast tests (about 5 minutes), e.g. make test ARGS=tests/core
	@echo "== fast tests"
	@$(call with-services) -m "not system and not slow" $(ARGS)

# Fewer workers, because each of these tests starts several processes.
test-system: WORKERS = 3
test-system: $(DEV) ## Run the integration, cluster, Swarm, browser and compatibility tests (about 25 minutes)
	@echo "== system tests"
	@$(call with-services) --durations=10 -m "system and not slow and not alone and not swarm" $(ARGS)
ifeq ($(strip $(ARGS)),)
	@echo "== three-node RabbitMQ cluster"
	@$(PY) -m pytest tests/integration -m "alone and not slow"
	@echo "== RabbitMQ 4.0"
	@$(call with-services,--rabbitmq 4.0 --redis) tests/bus tests/integration -m "versions and not slow"
	@for version in $(OLDEST_PYTHON) $(NEWEST_PYTHON); do \
		echo "== Python $$version"; \
		if $(PY) -V | grep -qF " $$version."; then echo "Already covered: .venv uses this version."; \
		else $(call on-python,$$version) || exit 1; fi; done
	@echo "== five-host Docker Swarm with TLS"
	@FOG_SWARM_RATE=100 FOG_SWARM_TLS=on $(PY) -m pytest tests/swarm -m "swarm and not slow"
endif

test-python: $(DEV) ## Run the tests that need no services on another Python, e.g. make test-python VERSION=3.12
	@$(call on-python,$(VERSION)) $(ARGS)

test-full: check ## Run the checks and all tests, including the slow ones, on both RabbitMQ versions
	@$(PY) -m tests.services run -- $(PY) -m pytest -m "not swarm" $(ARGS)
	@$(PY) -m tests.services run --rabbitmq 4.0 --redis -- $(PY) -m pytest -m services $(ARGS)
	@$(PY) -m pytest --ignore tests/swarm/test_scenarios.py -m swarm $(ARGS)
	@$(MAKE) failover

failover: $(DEV) ## Break a Swarm of five hosts on this machine and write docs/failover.md (root, Linux)
	@export FOG_FAILOVER=docs/failover.json FOG_SWARM_RATE=$${FOG_SWARM_RATE:-100}; failed=0; \
	$(SCENARIOS) $(ARGS) || failed=1; \
	FOG_SWARM_RATE=500 $(SCENARIOS) -m overload $(ARGS) || failed=1; \
	FOG_SWARM_RABBITMQ=4.0 $(SCENARIOS) -m versions $(ARGS) || failed=1; \
	FOG_SWARM_TLS=on $(SCENARIOS) -m "not slow" $(ARGS) || failed=1; \
	$(PY) -m tests.swarm.failover docs/failover.json; exit $$failed

screenshots: $(DEV) ## Take the pictures of docs/console.md again, from the test of an operator's story
	@FOG_SCREENSHOTS=build/screenshots $(PY) -m pytest tests/web/test_story.py
	@for name in overview tasks task queues workers letter; do cp "build/screenshots/$$name.png" docs/console; done

fmt: $(DEV) ## Format the code and repair what lint can repair
	@$(PY) -m ruff check --fix --quiet --exit-zero .
	@$(PY) -m ruff format .

# The others have an environment of their own: their dependencies are none of ours.
$(THEIRS): $(PY) bench/requirements.txt
	@echo "Installing Celery, Dramatiq, Taskiq, FastStream and Repid into .venv-bench"
	@$(PY) -m venv --clear .venv-bench
	@.venv-bench/bin/python -m pip --disable-pip-version-check --quiet install -r bench/requirements.txt
	@touch $@

bench: $(DEV) $(THEIRS) ## Compare with Celery, Dramatiq and others on a real RabbitMQ, e.g. make bench ARGS=--write
	@$(PY) -m tests.services run -- $(PY) bench/compare.py $(ARGS)

bench-parts: $(DEV) ## Measure single parts: actors, the bus, the executor, task queues, calls, `fogactors up`, the console
	@for part in core bus taskqueue rpc up history console; do \
		echo "== bench/$$part.py"; $(PY) -m tests.services run -- $(PY) "bench/$$part.py" || exit 1; done

bench-check: $(DEV) ## Fail if the executor or the bus costs much more CPU than it did, beside aio-pika in the same run
	@$(PY) -m tests.services run -- $(PY) bench/bus.py --check

services: $(DEV) ## Start a real RabbitMQ (RABBITMQ=4.0 for the older one) and a real Redis, print their URLs
	@$(PY) -m tests.services start

services-stop: $(DEV) ## Stop what `make services` started
	@$(PY) -m tests.services stop

images: $(DEV) ## Build the three container images; images/build names its settings
	@sh images/build

# The stack on a Docker Swarm; docs/swarm.md. Options go in ARGS, e.g. make label ARGS="--worker1 host4".
secrets: $(RUNTIME) ## Add strong passwords to .env where it has none
	@$(PY) -m swarm secrets $(ARGS)

certs: $(RUNTIME) ## Make a private CA and the servers' certificate, for TLS
	@$(PY) -m swarm certs $(ARGS)

label: $(RUNTIME) ## Label the swarm's nodes, so that each broker stays with its volume
	@$(PY) -m swarm label $(ARGS)

doctor: $(RUNTIME) ## Check the swarm before a deploy: labels, engines, CPU, memory, disk, ports
	@$(PY) -m swarm doctor $(ARGS)

up: $(RUNTIME) ## Deploy the stack of swarm/, and wait until it is up
	@$(PY) -m swarm deploy $(ARGS)

update: $(RUNTIME) ## Bring a change to the stack: one broker at a time, and all of them serve
	@$(PY) -m swarm update $(ARGS)

status: $(RUNTIME) ## Say which tasks of the stack run, and where
	@$(PY) -m swarm status $(ARGS)

rabbitmq: $(RUNTIME) ## Say whether the brokers' cluster is whole
	@$(PY) -m swarm rabbitmq $(ARGS)

redis: $(RUNTIME) ## Say whether Redis answers
	@$(PY) -m swarm redis $(ARGS)

scale: $(RUNTIME) ## Run more executors of a tier, e.g. make scale ARGS="fog-node-1=3"
	@$(PY) -m swarm scale $(ARGS)

logs: $(RUNTIME) ## Print what the stack's containers write, e.g. make logs ARGS="redis --follow"
	@$(PY) -m swarm logs $(ARGS)

backup: $(RUNTIME) ## Copy Redis' data and the broker's definitions to backups/
	@$(PY) -m swarm backup $(ARGS)

restore: $(RUNTIME) ## Bring a copy back, e.g. make restore ARGS="backups/20260101T000000Z --yes"
	@$(PY) -m swarm restore $(ARGS)

down: $(RUNTIME) ## Stop the stack; its volumes are kept
	@$(PY) -m swarm down $(ARGS)

venv: $(DEV) ## Create the environment in .venv, with the development tools

clean: ## Remove the environment and everything that was built or cached
	@rm -rf .venv .venv-bench build dist fogactors.egg-info .pytest_cache .ruff_cache .hypothesis .coverage htmlcov
	@find . -name .git -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +

$(PY):
	@python="$(PYTHON)"; \
	if [ -z "$$python" ]; then \
		echo "fogactors needs Python >= 3.11 and found none; name one with: make PYTHON=/path/to/python" >&2; exit 1; fi; \
	if ! "$$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then \
		echo "$$python does not run or is older than Python 3.11; name another with: make PYTHON=/path/to/python" >&2; \
		exit 1; fi; \
	if ! "$$python" -c 'import ensurepip, venv' 2>/dev/null; then \
		echo "$$python cannot create environments: venv or ensurepip is missing (Debian: apt install python3-venv)" >&2; \
		exit 1; fi; \
	echo "Creating the environment in .venv with $$("$$python" -V)"; \
	"$$python" -m venv --clear .venv || { rm -rf .venv; echo "the environment could not be created" >&2; exit 1; }

$(RUNTIME): $(PY) pyproject.toml constraints.txt
	@echo "Installing what fogactors needs into .venv"
	@$(PIP) install -c constraints.txt -e '.[swarm,web]'
	@touch $@

$(DEV): $(RUNTIME)
	@echo "Installing the development tools into .venv"
	@$(PIP) install -c constraints.txt -e '.[dev]'
	@touch $@
