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
VENV := $(call venv,tests/requirements.txt)
VENV_3006 := $(call venv,tests/requirements-3006.txt)
VENV_3007 := $(call venv,tests/requirements-3007.txt)
VENV_DOCS := $(call venv,docs/requirements.txt)
VENV_RELEASE := $(call venv,packaging/release/requirements.txt)
BIN := $(VENV)/bin
# The timeout in seconds for one test and its fixtures, or 0 for none. A timeout prints the stack of each thread.
TEST_S := 1200
LIMIT = -o faulthandler_timeout=$(TEST_S) -o faulthandler_exit_on_timeout=true
PYTEST = $(BIN)/python -m pytest $(LIMIT)
# Run tests in a loopback-only network namespace, so that their subprocesses cannot reach other machines. If the kernel
# does not allow that, as for unprivileged users, only the Python network guard applies.
ALONE := $(if $(shell unshare --net ip link set lo up 2>&1 || echo no),,unshare --net sh -c 'ip link set lo up && exec "$$@"' alone)
INSTALL_PYTHON := @command -v python3 >/dev/null || { apt-get update -qq && apt-get install -y -qq python3; }
# Many process tests wait for a subprocess, so it pays to have more workers than cores.
PARALLEL := --numprocesses 4 --dist worksteal
UNIT_TESTS := --ignore=tests/process/release tests/process tests/unit
# These plugins do work for every test, and no unit test uses them.
UNUSED_PLUGINS := skip-markers salt-factories salt-factories-loader-mock salt-factories-markers
COVERAGE := --cov=metalk8s_expand --cov-branch --cov-report=
# With this seed, the bootstrap node (Salt master, runner and only etcd member) loses power during a deployment.
CI_SEED := 70
LAB_TESTS := tests/lab
IMITATION := tests/lab/test_metalk8s.py
OLD_IMITATION := tests/lab/test_metalk8s_133.py
# The tests to run for each Salt version. `make test` also runs a subset on MetalK8s's version: the loader, exit codes
# and the archive, which the functional suite therefore skips. The lab's nodes run that version too, and cover the rest.
TESTS := tests/functional tests/process/metalk8s_expand tests/unit/metalk8s_expand
ARCHIVE := tests/functional/test_bundle.py
# The archive's tests never use the wheel, so they would only repeat the synced run. A file named in TESTS still runs.
WHEEL_TESTS = --ignore=$(ARCHIVE) $(TESTS)
OTHER_SALT_TESTS := -m 'not full' $(ARCHIVE) tests/functional/test_boundary.py tests/functional/test_loader.py \
	tests/process/metalk8s_expand/platform/salt tests/unit/metalk8s_expand/platform/salt

SALT_TARGETS := $(foreach series,3006 3007 3008,salt-$(series)-synced salt-$(series)-installed)
# The suites of `make test`. The two lanes run in parallel, because both spend much of their time waiting. Within a
# lane, suites must not overlap: process tests would see the orchestrations of functional tests as other operations.
# Which lane is longer depends on the machine, so the one that finishes first runs chaos-one.
LAB_LANE := lab-build nodes imitation old-imitation chaos-one
LOCAL_LANE := lint unit release-tests docs other-salt functional integration chaos-one

.PHONY: help demo check test test-full pytest properties versions lint lint-style lint-types lint-imports \
	$(LAB_LANE) $(LOCAL_LANE) lab browser chromium \
	$(SALT_TARGETS) bench chaos samples bundle bundle-3002 runtime old-salt release clean

help:
	@echo 'Usage: make TARGET'
	@echo
	@sed -n 's/^\([a-z0-9-]*\):.* ## /\1|/p' Makefile | awk -F '|' '{ printf "  %-13s%s\n", $$1, $$2 }'
	@echo
	@echo 'Targets marked (root) install Debian packages and start containers. See docs/develop.md for options.'

demo: ## Start a one-node cluster on this machine and expand it to five nodes (root)
	$(INSTALL_PYTHON)
	./lab/lab up
	./lab/lab exec bootstrap -- metalk8s-expand plan
	./lab/lab exec bootstrap -- metalk8s-expand expand probe=True
	./lab/lab exec bootstrap -- kubectl get nodes --output=wide
	./lab/lab exec bootstrap -- metalk8s-expand health
	@cat lab/demo-next-steps.txt

# To stay fast, this target leaves coverage, tests/process, the slow tests and most examples of the property tests to
# make test. Each worker collects all tests, so more workers than cores would only add work.
check: lint ## Run the linters, the type checker and the fast unit tests
	$(ALONE) $(PYTEST) -m "not full and not slow" --hypothesis-profile=quick $(UNUSED_PLUGINS:%=-p no:%) \
		--numprocesses logical --maxprocesses 4 --dist worksteal tests/unit

# Tests marked "full" are left to test-full. tests/machine runs before the lanes start, because lab-build
# also runs apt, and two runs cannot overlap.
test: ## Run every test suite, including tests on real nodes, as CI does (root)
	@test "$$(id -u)" = 0 || { echo 'make test needs root: run sudo make test, or make check without root' >&2; exit 1; }
	$(INSTALL_PYTHON)
	./tests/machine
	@python3 -m tests.suites --logs build/test-logs "$(LAB_LANE)" "$(LOCAL_LANE)"

test-full: lint unit release-tests versions chromium lab-build runtime old-salt ## Run all tests and the short chaos runs; takes hours (root)
	./tests/machine
	$(MAKE) --no-print-directory pytest ARGS=tests
	$(BIN)/python -m tests.chaos --short

# The steps are independent, and each uses one core.
lint: $(VENV)/.done ## Run ruff, mypy and import-linter
	$(MAKE) --no-print-directory --jobs=2 --keep-going --output-sync=target lint-types lint-style lint-imports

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

# The first command caches the compiled tests, so that the workers do not all compile them. The second reports errors.
unit: $(VENV)/.done
	-$(PYTEST) --collect-only $(UNIT_TESTS) >/dev/null
	$(ALONE) $(PYTEST) -m "not full" $(PARALLEL) $(COVERAGE) $(UNIT_TESTS)
	$(BIN)/coverage report --format=total --fail-under=90
	$(BIN)/coverage report --format=total --fail-under=98 --include="$$($(BIN)/python -m tests.rule_modules)"

# These tests run `make release`, which reads the package registry.
release-tests: $(VENV)/.done $(VENV_RELEASE)/.done runtime
	$(PYTEST) $(PARALLEL) tests/process/release

# Each test runs until it finds a counterexample, so exit code 124 (timeout) means that it passed.
properties: TEST_S := 0
properties: $(VENV)/.done ## Run each property test with new examples for 30 minutes, or MINUTES=N
	@for test in $$($(PYTEST) -m hypothesis -k "$(ONLY)" --collect-only -q $(UNIT_TESTS) | grep ::); do \
		echo "$$test"; code=0; \
		said=$$(timeout --signal=INT $(or $(MINUTES),30)m $(PYTEST) -q --hypothesis-profile=endless "$$test" 2>&1) || code=$$?; \
		test $$code = 124 || { echo "$$said"; exit 1; }; \
	done

functional: $(VENV)/.done
	./tests/machine
	$(ALONE) $(PYTEST) -m "not full" --ignore=$(ARCHIVE) tests/functional

integration: $(VENV)/.done lab-build runtime old-salt
	./tests/machine
	$(ALONE) $(PYTEST) -m "not full" tests/integration

other-salt:
	$(MAKE) --no-print-directory salt-3006-installed TESTS="$(OTHER_SALT_TESTS)"

# ./lab/lab writes no bytecode into the checkout, but the tests start it so often that compiling it pays off.
lab-build:
	python3 -m compileall -q lab/metalk8s_lab
	./lab/lab build

chaos-one: $(VENV)/.done lab-build
	$(BIN)/python -m tests.chaos --seed $(CI_SEED) --runs 1 --again

# The first test of a lab also starts it, and may expand it: ten minutes are normal on a busy machine.
lab: TEST_S := 2400
lab: $(VENV)/.done lab-build
	$(PYTEST) -m "not full" $(LAB_TESTS)

nodes:
	$(MAKE) --no-print-directory lab LAB_TESTS="--ignore=$(IMITATION) --ignore=$(OLD_IMITATION) tests/lab"

imitation:
	$(MAKE) --no-print-directory lab LAB_TESTS=$(IMITATION)

old-imitation: runtime
	$(MAKE) --no-print-directory lab LAB_TESTS=$(OLD_IMITATION)

browser: $(VENV)/.done chromium ## Test the HTML report in Chromium
	$(PYTEST) tests/browser

chromium:
	@command -v chromium >/dev/null || { apt-get update -qq && apt-get install -y -qq chromium; }
	@command -v npm >/dev/null || { apt-get update -qq && apt-get install -y -qq npm; }

versions: $(SALT_TARGETS) ## Run the unit, process and functional tests on every supported Salt
	@echo "== unit, process and functional tests passed: $^"

salt-3006-synced: $(VENV_3006)/.done
	$(ALONE) $(VENV_3006)/bin/python -m pytest $(LIMIT) $(TESTS)

salt-3006-installed: $(VENV_3006)/.done
	INSTALLED=installed $(ALONE) $(VENV_3006)/bin/python -m pytest $(LIMIT) $(WHEEL_TESTS)

salt-3007-synced: $(VENV_3007)/.done
	$(ALONE) $(VENV_3007)/bin/python -m pytest $(LIMIT) $(TESTS)

salt-3007-installed: $(VENV_3007)/.done
	INSTALLED=installed $(ALONE) $(VENV_3007)/bin/python -m pytest $(LIMIT) $(WHEEL_TESTS)

salt-3008-synced: $(VENV)/.done
	$(ALONE) $(VENV)/bin/python -m pytest $(LIMIT) $(TESTS)

salt-3008-installed: $(VENV)/.done
	INSTALLED=installed $(ALONE) $(VENV)/bin/python -m pytest $(LIMIT) $(WHEEL_TESTS)

bench: $(VENV)/.done lab-build ## Run the benchmarks and check their limits; select some with PARTS=api (root)
	$(BIN)/python -m bench $(PARTS)

chaos: $(VENV)/.done lab-build ## Inject faults into expansions and replacements; takes hours and can be resumed (root)
	./tests/machine --chaos
	$(BIN)/python -m tests.chaos $(if $(SEED),--seed $(SEED)) $(if $(RUNS),--runs $(RUNS)) $(MORE) $(RUN)

docs: $(VENV_DOCS)/.done ## Build the manual as HTML and check its spelling
	$(VENV_DOCS)/bin/sphinx-build --fail-on-warning --fresh-env --quiet -b html docs docs/_build/html
	git ls-files docs '*.md' pillar salt packaging lab/metalk8s_lab | xargs $(VENV_DOCS)/bin/codespell
	@echo docs/_build/html/add-nodes.html

samples: $(VENV)/.done chromium lab-build ## Record the README's output samples and screenshot in a lab (root)
	$(BIN)/python -m docs.samples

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
$(VENV)/.done: | tests/requirements.txt
$(VENV_3006)/.done: | tests/requirements-3006.txt
$(VENV_3007)/.done: | tests/requirements-3007.txt
$(VENV_DOCS)/.done: | docs/requirements.txt
$(VENV_RELEASE)/.done: | packaging/release/requirements.txt
$(CACHE)/venv-%/.done:
	@mkdir -p $(CACHE)
	flock $(@D).lock sh -c 'test -e $@ || ./tests/setup $(@D) $|'
