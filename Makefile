# The targets need only Python 3.14 or 3.15. They build their own environment in .venv.

SHELL := /bin/sh
BIN := .venv/bin
# These files mark an environment with the runtime dependencies, the development tools and the tools of the site.
RUNTIME := .venv/.runs
TOOLS := .venv/.installed
DOCS_TOOLS := .venv/.docs
PIP := $(BIN)/python -m pip --disable-pip-version-check -qq
PYTEST := PATH="$(CURDIR)/$(BIN):$$PATH" $(BIN)/python -m pytest -q
# Tests with real processes spend much of their time waiting, so there are more workers than cores.
WORKERS ?= $(shell cores=$$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN); echo $$((cores < 7 ? cores + 1 : 8)))
PARALLEL := --numprocesses $(WORKERS) --dist loadfile
MINUTES ?= 10
PYTHON ?= python3
# This code succeeds on a Python that can create environments and is supported (docs/reference/compatibility.md, "Platforms").
is_supported = 'import ensurepip, sys, venv; sys.exit(not (3, 14) <= sys.version_info[:2] <= (3, 15))'
export PYRIGHT_PYTHON_IGNORE_WARNINGS := 1
# Hundreds of processes import the same modules. Without bytecode files, each process would compile them again.
unexport PYTHONDONTWRITEBYTECODE
MAKEFLAGS += --no-print-directory

.PHONY: help demo test test-data test-nightly test-live test-all test-long lint twins docs soak mutants mutate bench bench-storage lock clean

help:
	@echo "make demo           run three local nodes through a node failure and a network partition"
	@echo "make test           run the quick tests (under 3 minutes on two cores)"
	@echo "make test-data      run the simulations, the fixed torture seeds and the live tests that guard data"
	@echo "make test-nightly   run the remaining tests and seeds, and the slow tests"
	@echo "make test-live      run all tests on real processes, except the slow and long ones"
	@echo "make test-all       run test-data and test-nightly"
	@echo "make test-long      run the tests that take minutes each"
	@echo "make lint           check formatting, lint rules, types, import layers and generated files"
	@echo "make twins          generate the blocking client's modules from the asyncio ones"
	@echo "make docs           build the documentation site in build/site"
	@echo "make soak           simulate clusters under faults with fresh seeds for MINUTES=10"
	@echo "make mutants        inject bugs and show which test catches each one"
	@echo "make mutate         mutate the safety kernel (AREA=paxos, SINCE=main) and list the changes that no test notices"
	@echo "make bench          run the cluster benchmarks"
	@echo "make bench-storage  compare the storage engine with LevelDB, RocksDB, LMDB and SQLite (up to an hour)"
	@echo "make lock           upgrade the dependencies in requirements.lock"
	@echo "make clean          remove the files that builds and tests have left, except .venv"

demo: $(RUNTIME)
	@$(BIN)/kvbus demo

test: $(TOOLS)
	@$(PYTEST) $(PARALLEL) --tier quick

test-data: $(TOOLS)
	@$(PYTEST) $(PARALLEL) --tier data
	@$(BIN)/kvbus torture --mode ap --seeds 1-25 --seconds 4
	@$(BIN)/kvbus torture --mode cp --seeds 1-25 --seconds 4
	@$(BIN)/kvbus torture --theme swarm --seeds 1-10
	@$(BIN)/kvbus torture --theme liveness --seeds 4,7,12,38,82

# .ci/nightly runs each of these parts as a step of its own.
NIGHTLY_PARTS := test-slow test-full-disks test-nightly-tier test-nightly-seeds
.PHONY: $(NIGHTLY_PARTS)
test-nightly: $(TOOLS)
	@$(MAKE) --jobs=1 --keep-going $(NIGHTLY_PARTS)

# Some of the slow tests measure time, so they run alone.
test-slow: $(TOOLS)
	@$(PYTEST) -m slow

# The matrix takes too long for one worker.
MATRIX := tests/sim/disks/test_full_disk_matrix.py
test-full-disks: $(TOOLS)
	@$(PYTEST) --numprocesses $(WORKERS) --dist worksteal $(MATRIX)

test-nightly-tier: $(TOOLS)
	@$(PYTEST) $(PARALLEL) --ignore $(MATRIX) --tier nightly

test-nightly-seeds: $(TOOLS)
	@status=0; \
	$(BIN)/kvbus torture --mode ap --seeds 26-60 --seconds 4 || status=1; \
	$(BIN)/kvbus torture --mode cp --seeds 26-40 --seconds 4 || status=1; \
	$(BIN)/kvbus torture --theme swarm --seeds 11-60 || status=1; \
	$(BIN)/kvbus torture --theme liveness --seeds 1-60 || status=1; \
	exit $$status

test-live: $(TOOLS)
	@$(PYTEST) $(PARALLEL) tests/live

test-all: test-data test-nightly

# .ci/weekly runs each of these parts as a step of its own.
LONG_PARTS := test-marked-long test-secured
.PHONY: $(LONG_PARTS)
test-long: $(TOOLS)
	@$(MAKE) --jobs=1 --keep-going $(LONG_PARTS)

test-marked-long: $(TOOLS)
	@$(PYTEST) -s -m long

# These live tests use only kvbus's own clients, so they can also run against secured clusters.
SECURED := $(addprefix tests/live/,$(addsuffix .py,backup/test_dump_and_load cli/test_cli cli/test_storage_commands \
  cli/test_streams client/test_client_failover cluster/test_members cluster/test_rolling_restart cluster/test_stop \
  monitoring/test_http monitoring/test_top network/test_back_pressure network/test_overload \
  operations/test_first_session operations/test_strict_quorums tools/test_faults_live))
test-secured: $(TOOLS)
	@work=$$(mktemp -d); trap 'rm -rf "$$work"' EXIT; $(BIN)/kvbus keygen --keys "$$work/keys" > /dev/null; \
	KVBUS_TEST_KEYS="$$work/keys" KVBUS_KEY="$$work/keys/admin.key" $(PYTEST) $(SECURED)

lint: $(TOOLS)
	@echo "format"; $(BIN)/ruff format --quiet --check . > .venv/format.txt || { echo "Some files are not formatted; run $(BIN)/ruff format ."; exit 1; }
	@echo "lint"; $(BIN)/ruff check --quiet .
	@echo "types: mypy, pyright"; $(BIN)/mypy --no-error-summary & mypy=$$!; $(BIN)/pyright --level error && wait $$mypy
	@echo "layers"; $(BIN)/lint-imports --no-logo > .venv/layers.txt || { cat .venv/layers.txt; exit 1; }
	@echo "twins"; $(BIN)/python .ci/twins.py --check

twins: $(TOOLS)
	@$(BIN)/python .ci/twins.py

docs: $(DOCS_TOOLS)
	@rm -rf build/docs
	@$(BIN)/python docs/site/collect_pages.py build/docs
	@$(BIN)/zensical build --clean --strict
	@echo "To read the site, run: python3 -m http.server --bind 127.0.0.1 --directory build/site"

# The command prints how to reproduce and shrink each failing seed.
soak: $(RUNTIME)
	@first=$$($(BIN)/python -c 'import secrets; print(1_000_000 + secrets.randbelow(900_000_000))'); \
	echo "Running swarm seeds from $$first on for $(MINUTES) minutes."; \
	$(BIN)/kvbus torture --theme swarm --seeds $$first-$$((first + 999999)) --minutes $(MINUTES)

mutants: $(TOOLS)
	@$(BIN)/python -m tests.mutants

# A trial must take the same path through a test as the control run did, so the hash seed is fixed.
mutate: $(TOOLS)
	@PYTHONHASHSEED=0 $(BIN)/python -m tests.mutation $(AREA) $(SINCE:%=--since %) $(SAMPLE:%=--sample %) $(SEED:%=--seed %)

bench: $(TOOLS)
	@$(BIN)/python -m benchmarks

bench_peers = import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["dependency-groups"]["bench"], sep="\n")
bench-storage: $(TOOLS)
	@$(BIN)/python -c '$(bench_peers)' | while read -r peer; do \
	  $(PIP) install --prefer-binary "$$peer" || echo "$$peer cannot be installed and is left out"; \
	done
	@$(BIN)/python -m benchmarks.storage

# The lock covers the runtime, its extras and the development tools, for every platform and Python version.
lock: $(TOOLS)
	@$(PIP) install uv
	@$(BIN)/uv pip compile --quiet --upgrade --universal --generate-hashes --no-header --no-emit-index-url \
	  --extra gateway --extra kubernetes --extra redis --extra rocks --extra s3 --extra speed --group dev --group docs --group kubernetes --output-file requirements.lock pyproject.toml
	@! grep -n -e '://' -e '$(CURDIR)' requirements.lock || { echo "requirements.lock names an address"; exit 1; }
	@$(MAKE) $(TOOLS)

clean:
	@rm -rf build dist tests/interop/node/node_modules .bench .cache .demo .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	@find . -path ./.venv -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +

$(TOOLS): $(RUNTIME)
	@$(BIN)/python .ci/packages.py all
	@touch $(TOOLS)

$(DOCS_TOOLS): $(RUNTIME)
	@$(BIN)/python .ci/packages.py docs
	@touch $(DOCS_TOOLS)

# An environment whose Python is missing or unsupported is rebuilt. Any other environment is updated.
$(RUNTIME): requirements.lock pyproject.toml
	@set -e; \
	if ! $(BIN)/python -c $(is_supported) 2>/dev/null; then \
	  "$(PYTHON)" -c $(is_supported) 2>/dev/null || { echo "kvbus needs Python 3.14 or 3.15 with venv, which $(PYTHON) is not." \
	    "Install one of them, and name it if it is not python3: make PYTHON=python3.14"; exit 1; }; \
	  echo "Building .venv with $$("$(PYTHON)" --version); this takes a minute, once."; \
	  "$(PYTHON)" -m venv --clear .venv; \
	fi; \
	$(BIN)/python .ci/packages.py run; \
	$(PIP) install --no-deps --no-build-isolation -e .; \
	touch $(RUNTIME)
