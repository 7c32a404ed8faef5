# `make` lists the targets. A target appears there if its line ends with a ## comment.

.DEFAULT_GOAL := help
SHELL := /bin/sh
# Tests start thousands of Python processes, and each would compile its modules again.
unexport PYTHONDONTWRITEBYTECODE
# root shares the cache of the lab. Other users cannot write there.
ifeq ($(shell id -u),0)
CACHE := $(or $(METALK8S_LAB_CACHE),/var/cache/metalk8s-expand-lab)
else
CACHE := $(or $(METALK8S_LAB_CACHE),$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/metalk8s-expand)
endif
# The name of a virtual environment includes a hash of its inputs, so changing them creates a new one.
venv = $(CACHE)/venv-$(shell cat $(1) tests/setup 2>/dev/null | sha256sum | cut -c1-12)
VENV_DOCS := $(call venv,docs/requirements.txt)
VENV_RELEASE := $(call venv,packaging/release/requirements.txt)
# The Salt of MetalK8s 134.0.0. To test another release: make pytest SALT=3007.17.
SALT := 3006.27
# The oldest release that setup.cfg accepts, those of MetalK8s 134, and the newest.
SALT_VERSIONS := 3006.12 3006.27 3006.30 3008.7
# The releases of a series share their dependencies. Those of 3006 are in requirements.txt.
REQUIREMENTS := $(or $(wildcard tests/requirements-$(basename $(SALT)).txt),tests/requirements.txt)
VENV := $(call venv,$(REQUIREMENTS))-$(SALT)
BIN := $(VENV)/bin
# The timeout in seconds for one test and its fixtures, or 0 for none. A timeout prints the stack of each thread.
TEST_S := 300
LIMIT = -o faulthandler_timeout=$(TEST_S) -o faulthandler_exit_on_timeout=true
PYTEST = $(BIN)/python -m pytest $(LIMIT)
INSTALL_PYTHON := @command -v python3 >/dev/null || { apt-get update -qq && apt-get install -y -qq python3; }
# Run tests in $(1) processes. Each has its own sandbox, because the extension would take the
# Salt jobs of another test for a concurrent operation.
parallel = $(PYTEST) --tx '$(1)*popen//python=tests/sandbox $(BIN)/python'
# Many tests wait for a subprocess, so it pays to have more processes than cores.
RUN_BY_TEST = $(call parallel,3) --dist worksteal
# The tests of a file share a master or an API server.
RUN_BY_FILE = $(call parallel,4) --dist loadfile
IN_TEST := not slow and not full
IN_TEST_SLOW := slow and not full
UNIT_TESTS := --ignore=tests/process/release tests/process tests/scenarios tests/unit
# These plugins do work for every test, and no unit or process test uses them.
UNUSED_PLUGINS := skip-markers salt-factories salt-factories-loader-mock salt-factories-markers
QUICK := --hypothesis-profile=quick $(UNUSED_PLUGINS:%=-p no:%)
# Each simulated cluster writes and deletes dozens of small files, which is slow on a disk.
IN_MEMORY := TMPDIR=/dev/shm
COVERAGE := --cov=metalk8s_expand --cov-branch --cov-report=
# With this seed, the bootstrap node (Salt master, runner and only etcd member) loses power during a deployment.
CHAOS_SEED := 70
SEARCHES := tests/scenarios/test_searches.py
METALK8S_TESTS := tests/functional/test_metalk8s_archive.py
OLD_IMITATION := tests/lab/test_metalk8s_133.py
# The tests to run for each Salt version. `make test-slow` runs a subset on the newest: the loader, exit codes,
# orchestrations and the archive, which the services suite therefore skips.
TESTS := tests/functional tests/process/metalk8s_expand tests/unit/metalk8s_expand
ARCHIVE := tests/functional/test_bundle.py
SERVICE_TESTS := --ignore=$(ARCHIVE) tests/integration tests/functional
# The archive's tests never use the wheel, so they would only repeat the synced run. A file named in TESTS still runs.
WHEEL_TESTS = --ignore=$(ARCHIVE) $(TESTS)
OTHER_SALT_TESTS := -m 'not full' $(ARCHIVE) tests/functional/test_boundary.py tests/functional/test_loader.py \
	tests/functional/test_deployment_job.py tests/process/metalk8s_expand/platform/salt tests/unit/metalk8s_expand/platform/salt

LINTERS := lint-types lint-style lint-imports
TEST_SUITES := setup static unit services imitation
# The suites without a cluster come first, to fail early. A chaos case that fails leaves its lab running, so it comes last.
SLOW_SUITES := setup sweep coverage slow-services other-salt release-tests nodes old-imitation chaos-one

.PHONY: help demo check test test-slow test-full test-releases pytest properties simulate compare versions lint $(LINTERS) \
	$(TEST_SUITES) $(SLOW_SUITES) lab-check lab-build docs compile-tests browser chromium \
	salt-synced salt-installed bench chaos screenshot bundle bundle-3002 runtime old-salt release clean

help:
	@echo 'Usage: make TARGET'
	@echo
	@sed -n 's/^\([a-z0-9-]*\):.* ## /\1|/p' Makefile | awk -F '|' '{ printf "  %-15s%s\n", $$1, $$2 }'
	@echo
	@echo 'Targets marked (root) install Debian packages and start containers. See docs/dev/develop.md.'

demo: ## Start a one-node cluster on this machine and expand it to five nodes (root)
	$(INSTALL_PYTHON)
	./lab/lab up
	./lab/lab exec bootstrap -- metalk8s-expand plan
	./lab/lab exec bootstrap -- metalk8s-expand expand probe=True
	./lab/lab exec bootstrap -- kubectl get nodes --output=wide
	./lab/lab exec bootstrap -- metalk8s-expand health
	@cat lab/demo-next-steps.txt

# To stay fast, this target leaves tests/process and the heavy tests to make test.
# Each worker collects all tests, so more workers than cores would only add work.
check: lint ## Run the linters, the type checker and the fast unit tests
	tests/sandbox $(PYTEST) -m "$(IN_TEST) and not heavy" $(QUICK) \
		--numprocesses logical --maxprocesses 4 --dist worksteal tests/scenarios tests/unit

test: lab-check ## Run the tests that every change must pass, with one cluster, as CI does (root)
	@exec python3 -m tests.suites --logs build/test-logs $(TEST_SUITES)

test-slow: lab-check ## Run the other clusters, the sweep, a chaos case, the release tests and the coverage limits (root)
	@exec python3 -m tests.suites --logs build/test-logs $(SLOW_SUITES)

lab-check:
	$(INSTALL_PYTHON)
	@./lab/lab check || { echo 'make check needs neither root nor containers, so it works here.' >&2; exit 1; }

setup: $(VENV)/.done lab-build runtime old-salt
	./tests/machine

test-full: lab-check setup lint coverage release-tests versions chromium ## Run all tests and the short chaos runs; takes hours (root)
	$(MAKE) --no-print-directory pytest ARGS=tests
	$(BIN)/python -m tests.chaos --short

# The tests would be skipped without root. Each archive gets its own run, so that all are tried.
test-releases: $(VENV)/.done runtime old-salt ## Test with MetalK8s's own archives, unpacked or mounted in ARCHIVES=DIRECTORY (root)
	@test "$$(id -u)" = 0 || { echo 'make test-releases needs root, for namespaces.' >&2; exit 1; }
	@found=; failed=; \
	for top in $(if $(ARCHIVES),"$(ARCHIVES)"/*/pillar/top.sls); do \
		test -f "$$top" || continue; \
		found=yes; archive=$$(realpath "$${top%/pillar/top.sls}"); echo "== $$archive"; \
		METALK8S_ARCHIVE=$$archive tests/sandbox $(PYTEST) --quiet $(METALK8S_TESTS) || failed="$$failed $$archive"; \
	done; \
	test -n "$$found" || { echo 'No archive found: ARCHIVES must name a directory whose subdirectories have salt and pillar/top.sls.' >&2; exit 1; }; \
	test -z "$$failed" || { echo "== failed:$$failed" >&2; exit 1; }

# The steps are independent, and each uses one core.
lint: $(VENV)/.done ## Run ruff, mypy and import-linter
	$(MAKE) --no-print-directory --jobs=2 --keep-going --output-sync=target $(LINTERS)

lint-style:
	! git grep --line-number -E '^(<<<<<<<|>>>>>>>) '
	$(BIN)/ruff check salt lab tests bench packaging docs
	$(BIN)/ruff format --check --diff salt lab tests bench packaging docs

lint-types:
	$(BIN)/mypy

lint-imports:
	PYTHONPATH=salt/_utils:lab $(BIN)/lint-imports

# The timeout is long because the selection may include lab tests, the first of which builds the lab.
pytest: TEST_S := 7200
pytest: $(VENV)/.done ## Run selected tests: make pytest ARGS="-k swap tests/unit"
	$(PYTEST) $(ARGS)

# Each of these uses one core.
static: $(VENV)/.done
	$(MAKE) --no-print-directory --jobs=3 --keep-going --output-sync=target $(LINTERS) docs compile-tests

# Cache the compiled tests, so that the workers do not all compile them. The unit suite reports any errors.
compile-tests: $(VENV)/.done
	-$(PYTEST) --collect-only $(UNIT_TESTS) >/dev/null

unit: $(VENV)/.done
	$(IN_MEMORY) $(RUN_BY_TEST) -m "$(IN_TEST)" $(QUICK) $(UNIT_TESTS)

# This also runs the slow unit tests, and all examples of the property tests.
# Property tests and those marked no_cover do not count towards the coverage.
coverage: $(VENV)/.done
	$(IN_MEMORY) $(RUN_BY_TEST) -m "not full" --ignore=$(SEARCHES) $(COVERAGE) $(UNIT_TESTS)
	$(BIN)/coverage report --format=total --fail-under=90 --include='salt/*'
	$(BIN)/coverage report --format=total --fail-under=98 --include="$$($(BIN)/python -m tests.rule_modules)"

sweep: TEST_S := 1800
sweep: $(VENV)/.done
	$(IN_MEMORY) $(call parallel,2) --dist worksteal -m "$(IN_TEST_SLOW)" $(QUICK) $(SEARCHES)

simulate: $(VENV)/.done ## Run random lives of a simulated cluster for 5 minutes, or MINUTES=N, from SEED=N
	@PYTHONPATH=salt/_utils $(BIN)/python -m tests.simulation $(MINUTES:%=--minutes=%) $(SEED:%=--seed=%)

compare: $(VENV)/.done ## Show how the output of the simulated commands differs from that of HEAD, or BASE=COMMIT; select with ONLY=remove
	@tests/sandbox $(BIN)/python -m tests.simulation.comparison $(BASE:%=--base=%) $(NEW:%=--new=%) $(ONLY:%=--only=%)

# These tests run `make release`, which reads the package registry.
release-tests: $(VENV)/.done $(VENV_RELEASE)/.done runtime
	$(PYTEST) --numprocesses 4 --dist worksteal tests/process/release

# Each test runs until it finds a counterexample, so exit code 124 (timeout) means that it passed.
properties: TEST_S := 0
properties: $(VENV)/.done ## Run each property test with new examples for 30 minutes, or MINUTES=N; select some with ONLY=queue
	@for test in $$($(PYTEST) -m hypothesis -k "$(ONLY)" --collect-only -q $(UNIT_TESTS) | grep ::); do \
		echo "$$test"; code=0; \
		said=$$(timeout --signal=INT $(or $(MINUTES),30)m $(PYTEST) -q --hypothesis-profile=endless "$$test" 2>&1) || code=$$?; \
		test $$code = 124 || { echo "$$said"; exit 1; }; \
	done

# The functional and integration tests run together, because the former need CPU time and the latter often wait.
services: setup
	$(RUN_BY_FILE) -m "$(IN_TEST)" $(SERVICE_TESTS)

# The first test of Salt 3002 also builds and installs its archive.
slow-services: TEST_S := 1200
slow-services: setup
	$(RUN_BY_FILE) -m "$(IN_TEST_SLOW)" $(SERVICE_TESTS)

other-salt:
	$(MAKE) --no-print-directory salt-installed SALT=$(lastword $(SALT_VERSIONS)) TESTS="$(OTHER_SALT_TESTS)"

# ./lab/lab writes no bytecode into the checkout, but the tests start it so often that compiling it pays off.
lab-build:
	python3 -m compileall -q lab/metalk8s_lab
	./lab/lab build

chaos-one: $(VENV)/.done lab-build
	$(BIN)/python -m tests.chaos --seed $(CHAOS_SEED) --runs 1 --again

# A lab test may have to build its snapshot first.
imitation nodes old-imitation: TEST_S := 2400

imitation: $(VENV)/.done lab-build
	$(PYTEST) --verbose --durations=10 -m "$(IN_TEST)" tests/lab

nodes: $(VENV)/.done lab-build
	$(PYTEST) --verbose --durations=10 -m "$(IN_TEST_SLOW)" --ignore=$(OLD_IMITATION) tests/lab

old-imitation: $(VENV)/.done lab-build runtime
	$(PYTEST) --verbose --durations=10 -m "$(IN_TEST_SLOW)" $(OLD_IMITATION)

browser: $(VENV)/.done chromium ## Test the HTML report in Chromium; PICTURES=DIRECTORY saves screenshots
	$(PYTEST) tests/browser

chromium:
	@command -v chromium >/dev/null || { apt-get update -qq && apt-get install -y -qq chromium; }
	@command -v npm >/dev/null || { apt-get update -qq && apt-get install -y -qq npm; }

# For one release: make salt-installed SALT=3007.17.
versions: ## Run the unit, process and functional tests on the oldest and newest Salt, and on MetalK8s's
	for salt in $(SALT_VERSIONS); do \
		$(MAKE) --no-print-directory salt-synced salt-installed SALT=$$salt || exit; \
	done
	@echo "== unit, process and functional tests passed on Salt $(SALT_VERSIONS)"

salt-synced: $(VENV)/.done
	tests/sandbox $(PYTEST) $(TESTS)

salt-installed: $(VENV)/.done
	INSTALLED=installed tests/sandbox $(PYTEST) $(WHEEL_TESTS)

bench: $(VENV)/.done lab-build ## Check for performance regressions; takes an hour, or select some with PARTS="plan worker" (root)
	$(BIN)/python -m bench $(PARTS)

chaos: $(VENV)/.done lab-build ## Inject faults into expansions and replacements; takes hours and can be resumed (root)
	./tests/machine --chaos
	$(BIN)/python -m tests.chaos $(if $(SEED),--seed $(SEED)) $(if $(RUNS),--runs $(RUNS)) $(MORE) $(RUN)

docs: $(VENV_DOCS)/.done ## Build the manual as HTML and check its spelling
	$(VENV_DOCS)/bin/sphinx-build --fail-on-warning --fresh-env --quiet -b html docs docs/_build/html
	git ls-files docs '*.md' pillar salt packaging lab/metalk8s_lab | xargs $(VENV_DOCS)/bin/codespell
	@echo docs/_build/html/index.html

screenshot: $(VENV)/.done chromium lab-build ## Take the manual's picture of a report in a lab (root)
	$(BIN)/python -m docs.screenshot

# This needs no virtual environment, so that it works on an operator's machine.
bundle: ## Build the archive that installs the extension on MetalK8s
	@PYTHONPATH=packaging python3 -B -m bundle.build

bundle-3002: $(VENV_RELEASE)/.done ## Build the archive for MetalK8s 128 to 133, which includes a Python interpreter
	@PYTHONPATH=packaging $(VENV_RELEASE)/bin/python -m bundle.build_3002

# Download that interpreter and its libraries to $(CACHE)/runtime, for tests that build the archive without a network.
runtime: $(VENV)/.done
	PYTHONPATH=packaging $(BIN)/python -m runtime

# Install Salt 3002.9 on Python 3.6 into $(CACHE), for the same tests.
old-salt: $(VENV)/.done
	PYTHONPATH=packaging $(BIN)/python -m tests.old_salt

release: $(VENV_RELEASE)/.done ## Build the wheel, archives, checksums and SBOMs of this commit
	@PYTHONPATH=packaging $(VENV_RELEASE)/bin/python -m release

clean: ## Delete build output from this directory
	rm -rf build dist docs/_build salt/_utils/*.egg-info .mypy_cache .pytest_cache .ruff_cache .hypothesis .coverage

# Another checkout may need the same environment at the same time. The lock ensures that only one creates it.
$(VENV)/.done: SETUP := $(REQUIREMENTS) $(SALT)
$(VENV_DOCS)/.done: SETUP := docs/requirements.txt
$(VENV_RELEASE)/.done: SETUP := packaging/release/requirements.txt
$(CACHE)/venv-%/.done:
	@mkdir -p $(CACHE)
	flock $(@D).lock sh -c 'test -e $@ || ./tests/setup $(@D) $(SETUP)'
