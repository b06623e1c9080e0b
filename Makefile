# make demo and make test need nothing but Python 3.11 or newer: the environment builds itself in .venv.

SHELL := /bin/sh
BIN := .venv/bin
STAMP := .venv/.installed
# The same without the development tools, which are most of it.
RUNS := .venv/.runs
PIP := $(BIN)/python -m pip --disable-pip-version-check -qq
PYTEST := PATH="$(CURDIR)/$(BIN):$$PATH" $(BIN)/python -m pytest -q
# Tests with real processes mostly wait, all others mostly compute: four parts run side by side.
CLUSTERS_OF_THEIR_OWN := $(addprefix tests/live/test_,compose.py harness.py lab.py orphans.py engine_kills.py ext4_shutdown.py failed_sync.py \
  memory_budget.py pages.py rocks.py storage_benchmark.py)
define run_tests
@place=$$(mktemp -d); \
$(PYTEST) tests/unit > "$$place/unit" 2>&1 & unit=$$!; \
$(PYTEST) --ignore=tests/live --ignore=tests/unit > "$$place/others" 2>&1 & others=$$!; \
$(PYTEST) $(CLUSTERS_OF_THEIR_OWN) > "$$place/clusters" 2>&1 & clusters=$$!; \
trap 'kill $$unit $$others $$clusters 2> /dev/null; rm -rf "$$place"' EXIT; trap 'exit 130' INT TERM; code=0; \
$(PYTEST) tests/live $(addprefix --ignore=,$(CLUSTERS_OF_THEIR_OWN)) || code=$$?; \
wait $$clusters || code=$$?; cat "$$place/clusters"; wait $$others || code=$$?; cat "$$place/others"; \
wait $$unit || code=$$?; cat "$$place/unit"; exit $$code
endef
AP_SEEDS ?= 1-60
CP_SEEDS ?= 1-40
SWARM_SEEDS ?= 1-60
SEED_SECONDS ?= 4
MINUTES ?= 10
PYTHON ?= python3
# Ends well for a Python that can make environments and that the dependencies have wheels for.
fits = 'import ensurepip, sys, venv; sys.exit(not (3, 11) <= sys.version_info[:2] <= (3, 14))'
export PYRIGHT_PYTHON_IGNORE_WARNINGS := 1
# Hundreds of processes import the same modules; without bytecode each would compile them anew.
unexport PYTHONDONTWRITEBYTECODE
MAKEFLAGS += --no-print-directory

.PHONY: help demo test check slow locked long campaign soak determinism mutants lint kubernetes bench bench-storage lock ahead wheel-test dashboards clean

help:
	@echo "make demo        three nodes on this machine, real data, a node's death and return"
	@echo "make test        the tests (10 to 15 minutes on two cores)"
	@echo "make check       format, lint, types, layers, then make test"
	@echo "make slow        slower tests, and those that need a quiet machine; CI runs them too"
	@echo "make long        the longest: hundreds of kills and power cuts, memory with far more data"
	@echo "make campaign    simulate clusters under faults, with fixed seeds"
	@echo "make soak        simulate clusters under faults, with fresh swarm seeds, for MINUTES=10"
	@echo "make determinism two hundred seeds, twice, under two hash seeds: equal to the byte"
	@echo "make mutants     plant bugs and see which simulated run catches each"
	@echo "make kubernetes  install what the tests of the Kubernetes manifests need; CI has it"
	@echo "make bench       the benchmarks"
	@echo "make bench-storage the storage engine beside LevelDB, RocksDB, LMDB and SQLite; half an hour to an hour"
	@echo "make wheel-test  build the wheel, install it elsewhere, run the tests that see what it could lack"
	@echo "make ahead       types for Python 3.14, wheels for 3.12 to 3.14"
	@echo "make dashboards  write the Grafana dashboards anew, from grafana/dashboards.py"
	@echo "make lock        resolve requirements.lock anew"
	@echo "make clean       remove what builds and tests left (.venv stays)"

demo: $(RUNS)
	@$(BIN)/kvbus demo

test: $(STAMP)
	$(run_tests)

check: lint test

slow: $(STAMP)
	@$(PYTEST) -m slow

# Those tests of live clusters whose clients are ours, against clusters with keys.
OF_KEYS := $(addprefix tests/live/test_,$(addsuffix .py,back_pressure cli client_failover dump_and_load first_session \
  faults_live http members overload rolling_restart stop storage_commands streams top strict_quorums))
locked: $(STAMP)
	@place=$$(mktemp -d); trap 'rm -rf "$$place"' EXIT; $(BIN)/kvbus keygen --keys "$$place/keys" > /dev/null; \
	KVBUS_TEST_KEYS="$$place/keys" KVBUS_KEY="$$place/keys/admin.key" $(PYTEST) $(OF_KEYS)

long: $(STAMP)
	@$(PYTEST) -s -m long

campaign: $(STAMP)
	@$(BIN)/kvbus torture --mode ap --seeds $(AP_SEEDS) --seconds $(SEED_SECONDS)
	@$(BIN)/kvbus torture --mode cp --seeds $(CP_SEEDS) --seconds $(SEED_SECONDS)
	@$(BIN)/kvbus torture --theme swarm --seeds $(SWARM_SEEDS)

# The command prints how to repeat and shorten each failing seed.
soak: $(RUNS)
	@first=$$($(BIN)/python -c 'import secrets; print(1_000_000 + secrets.randbelow(900_000_000))'); \
	echo "Running swarm seeds from $$first on for $(MINUTES) minutes."; \
	$(BIN)/kvbus torture --theme swarm --seeds $$first-$$((first + 999999)) --minutes $(MINUTES)

determinism: $(STAMP)
	@$(PYTEST) -s -m long tests/sim/test_determinism.py

mutants: $(STAMP)
	@$(BIN)/python -m tests.mutants

lint: $(STAMP)
	@echo "format"; $(BIN)/ruff format --quiet --check . > .venv/format.txt || { echo "Some files are not formatted; run $(BIN)/ruff format ."; exit 1; }
	@echo "lint"; $(BIN)/ruff check --quiet .
	@echo "types: mypy, pyright"; $(BIN)/mypy --no-error-summary & mypy=$$!; $(BIN)/pyright --level error && wait $$mypy
	@echo "layers"; $(BIN)/lint-imports --no-logo > .venv/layers.txt || { cat .venv/layers.txt; exit 1; }

kubernetes: $(STAMP)
	@$(BIN)/python .ci/packages.py kubernetes

bench: $(STAMP)
	@$(BIN)/python -m benchmarks

bench_peers = import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["dependency-groups"]["bench"], sep="\n")
bench-storage: $(STAMP)
	@$(BIN)/python -c '$(bench_peers)' | while read -r peer; do \
	  $(PIP) install --only-binary=:all: "$$peer" || echo "$$peer cannot be installed and is left out"; \
	done
	@$(BIN)/python -m benchmarks.storage

dashboards: $(STAMP)
	@$(BIN)/python -m grafana.dashboards

# The lock holds the runtime, its extras and the development tools, for every platform and Python at once.
lock: $(STAMP)
	@$(PIP) install uv
	@$(BIN)/uv pip compile --quiet --upgrade --universal --generate-hashes --no-header --no-emit-index-url \
	  --extra kubernetes --extra rocks --extra speed --group dev --group kubernetes --output-file requirements.lock pyproject.toml
	@! grep -n -e '://' -e '$(CURDIR)' requirements.lock || { echo "requirements.lock names an address"; exit 1; }
	@$(MAKE) ahead

# Only Python 3.11 runs the tests; for newer ones every dependency must have a wheel, and in the newest the types must hold.
ahead: $(STAMP)
	@$(BIN)/pyright --level error --pythonversion 3.14
	@for version in 3.12 3.13 3.14; do \
	  $(PIP) download --no-deps --require-hashes --only-binary=:all: --python-version $$version \
	    --dest .venv/wheels -r requirements.lock || exit 1; \
	  echo "Python $$version: $$(ls .venv/wheels | wc -l) wheels found"; rm -rf .venv/wheels; \
	done

# The checkout must be out of reach: only the tests and pytest's settings are carried over. Those tests suffice that see
# what a wheel could lack: modules, commands, pages, plugins.
OF_THE_WHEEL := $(addprefix tests/live/test_,cli.py storage_commands.py wheel.py)
wheel-test: $(STAMP)
	@place=$$(mktemp -d); trap 'rm -rf "$$place"' EXIT; set -e; \
	$(PIP) wheel --no-deps --no-build-isolation --wheel-dir "$$place" .; \
	echo "built $$(basename "$$place"/*.whl)"; \
	$(BIN)/python -m venv "$$place/venv"; \
	"$$place/venv/bin/python" .ci/packages.py all; \
	"$$place/venv/bin/python" -m pip --disable-pip-version-check -qq install --no-deps --no-index "$$place"/*.whl; \
	mkdir "$$place/run"; cp -R pyproject.toml tests "$$place/run"; \
	cd "$$place/run"; PATH="$$place/venv/bin:$$PATH" KVBUS_WHEEL=1 python -m pytest -q -o pythonpath= $(OF_THE_WHEEL)

clean:
	@rm -rf build dist tests/interop/node/node_modules .bench .demo .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	@find . -path ./.venv -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +

$(STAMP): $(RUNS)
	@$(BIN)/python .ci/packages.py all
	@touch $(STAMP)

# An environment whose Python is gone or too old is made anew; any other one is brought up to date.
$(RUNS): requirements.lock pyproject.toml
	@set -e; \
	if ! $(BIN)/python -c $(fits) 2>/dev/null; then \
	  "$(PYTHON)" -c $(fits) 2>/dev/null || { echo "kvbus needs Python 3.11 to 3.14 with venv, which $(PYTHON) is not." \
	    "Install python3 and python3-venv (Debian, Ubuntu), or name another one: make PYTHON=python3.12"; exit 1; }; \
	  echo "Building .venv with $$("$(PYTHON)" --version); this takes a minute, once."; \
	  "$(PYTHON)" -m venv --clear .venv; \
	fi; \
	$(BIN)/python .ci/packages.py run; \
	$(PIP) install --no-deps --no-build-isolation -e .; \
	touch $(RUNS)
