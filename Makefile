# Needs Python >= 3.11, git and make. All paths are relative and quoted, so the tree may lie below a path with spaces.
# Tools are run as modules of .venv/bin/python: the first line of a console script cannot hold such a path.

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.NOTPARALLEL:
.PHONY: help venv demo shop kitt failover screenshots check servers test test-full fmt bench bench-parts bench-check services services-stop images clean
.PHONY: secrets certs label doctor up update status rabbitmq redis scale logs backup restore down

# The first that runs and is new enough: a version manager's shim may exist and still fail.
PYTHON ?= $(shell for python in python3.13 python3.12 python3.11 python3; do \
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

# Most tests wait most of the time, so more of them run than there are cores. Each worker of pytest-xdist has a RabbitMQ
# and a Redis of its own, and takes one file after the other, in the order of their names: the default order would begin
# the longest files, those of tests/integration, last. Argument: which services, all if it is empty.
WORKERS ?= 3
side-by-side = $(PY) -m pytest --durations=10 --dist loadfile --no-loadscope-reorder \
	--tx '$(WORKERS)*popen//python=$(PY) -m tests.services run $(1) -- $(PY)'

SCENARIOS := $(PY) -m pytest tests/swarm/test_scenarios.py

help: ## Print the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-13s  %s\n", $$1, $$2 }' Makefile

demo: $(RUNTIME) ## Run the main job on real files, e.g. make demo ARGS="~/src --out results.jsonl"
	@$(PY) -m fogactors demo $(ARGS)

shop: $(RUNTIME) ## Run the program of examples/shop, with a broker inside or on a RabbitMQ
	@cd examples/shop && ../../$(PY) shop.py

kitt: $(RUNTIME) ## Run the services of examples/kitt, with a broker inside or on a RabbitMQ
	@$(PY) -m examples.kitt

check: $(DEV)
	@echo "== format"
	@$(PY) -m ruff format --check .
	@echo "== lint"
	@$(PY) -m ruff check .
	@echo "== types"
	@$(PY) -m basedpyright

# In the background: on a fresh machine it takes minutes, in which the checks run and the first tests.
servers: $(DEV)
	@$(PY) -m tests.services fetch &

test: servers check ## Run every check: format, lint, types, tests (the import rule is one of them)
	@echo "== tests and the import rule, with RabbitMQ 4.3 and Redis 8"
	@$(call side-by-side) -m "not slow and not swarm$(if $(strip $(ARGS)),, and not alone)" $(ARGS)
ifeq ($(strip $(ARGS)),)
	@echo "== a cluster of three brokers, with nothing beside it"
	@$(PY) -m pytest --durations=10 tests/integration -m "alone and not slow"
	@echo "== what differs between versions of RabbitMQ, with 4.0"
	@$(call side-by-side,--rabbitmq 4.0 --redis) tests/bus tests/integration -m "versions and not slow"
	@echo "== the stack with TLS on five Docker hosts of this machine: it forms; all brokers killed at once"
	@FOG_SWARM_RATE=100 FOG_SWARM_TLS=on $(PY) -m pytest tests/swarm -m "swarm and not slow" -rs
endif

test-full: check ## Run every check and every test, also those that take minutes, on both versions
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
