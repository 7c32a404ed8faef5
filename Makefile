# make demo       from nothing to the architecture of the page "Cluster expansion" on real nodes of this machine
# make check      lint, types and unit tests: two minutes, for every change
# make test       all that CI runs: check with coverage, functional and integration tests, one other Salt, and real nodes
# make test-full  everything, also what is many of a kind: hours
# make properties half an hour of new examples for each property test; MINUTES=1, or ONLY="queue or journal"
# make browser    the page of a run in Chromium, with axe-core; PICTURES=DIRECTORY keeps pictures
# make versions   unit and functional tests on every Salt, synced and installed; one of them: make salt-3006-installed
# make bench      measurements beside peers, with limits; one part: make bench PARTS=api; whole expansions: PARTS=expansion
# make chaos      faults at every boundary and at random moments of expansions; hours, and a stopped run is resumed:
#                 SEED=4711 RUNS=1 for a random run, RUN=promoted+master-killed for another, MORE="--short" for options
# make docs       the manual as HTML, with its links and its spelling checked
# make bundle     dist/metalk8s-expand-VERSION.tar.gz and its SHA-256; on a MetalK8s bootstrap host: tar xf, then ./install
# make release    dist/VERSION: wheel, bundle, checksums, SBOM and notes of the commit; docs/release.md

SHELL := /bin/sh
CACHE := $(or $(METALK8S_LAB_CACHE),/var/cache/metalk8s-expand-lab)
# The name of a virtual environment holds the hash of what it is made of, so a change makes a new one.
venv = $(CACHE)/venv-$(shell cat $(1) tests/setup 2>/dev/null | sha256sum | cut -c1-12)
VENV := $(call venv,tests/requirements.txt)
VENV_3006 := $(call venv,tests/requirements-3006.txt)
VENV_3007 := $(call venv,tests/requirements-3007.txt)
VENV_DOCS := $(call venv,docs/requirements.txt)
VENV_RELEASE := $(call venv,packaging/release/requirements.txt)
BIN := $(VENV)/bin
# Seconds for one test with its fixtures; 0 is no limit. A test that takes longer fails with the stack of each thread.
TEST_S := 1200
LIMIT = -o faulthandler_timeout=$(TEST_S) -o faulthandler_exit_on_timeout=true
PYTEST = $(BIN)/python -m pytest $(LIMIT)
# Programs that a test starts reach this machine alone, whatever address a fixture has. Where the kernel refuses it, as
# for users that are not root, only the guard in Python watches.
ALONE := $(if $(shell unshare --net ip link set lo up 2>&1 || echo no),,unshare --net sh -c 'ip link set lo up && exec "$$@"' alone)
# Most of a unit test's time is waiting, so more workers than cores pay.
PARALLEL := --numprocesses 4 --dist worksteal
UNIT_TESTS := --ignore=tests/unit/release tests/unit
COVERAGE := --cov=metalk8s_expand --cov-branch --cov-report=
# The bootstrap node, with master, runner and the only etcd member, loses power during a deployment.
CI_SEED := 70
LAB_TESTS := tests/lab
IMITATION := tests/lab/test_metalk8s.py
# The tests of one Salt. `make test` runs a few of them on one other Salt, that of MetalK8s: its loader, its exit codes,
# and the archive, which the functional tests then leave out. The lab's nodes have that Salt, too, and show the rest.
TESTS := tests/functional tests/unit/metalk8s_expand
FUNCTIONAL_TESTS := tests/functional
ARCHIVE := tests/functional/test_bundle.py
OTHER_SALT_TESTS := -m 'not full' $(ARCHIVE) tests/functional/test_boundary.py tests/functional/test_loader.py \
	tests/unit/metalk8s_expand/clients/salt

.PHONY: demo check test on-nodes beside test-full pytest properties versions lint lint-style lint-types lint-imports \
	unit functional integration other-salt \
	lab chaos-one browser chromium \
	salt-3006-synced salt-3006-installed salt-3007-synced salt-3007-installed salt-3008-synced salt-3008-installed \
	bench chaos docs bundle release clean

demo:
	@command -v python3 >/dev/null || { apt-get update -qq && apt-get install -y -qq python3; }
	./lab/lab up
	./lab/lab exec bootstrap -- salt-run metalk8s_expand.plan
	./lab/lab exec bootstrap -- salt-run metalk8s_expand.expand probe=True
	./lab/lab exec bootstrap -- kubectl get nodes --output=wide
	./lab/lab exec bootstrap -- salt-run metalk8s_expand.health

# Coverage, the release and the slow tests would double its time: make test has them.
check: lint
	$(ALONE) $(PYTEST) -m "not full and not slow" $(PARALLEL) $(UNIT_TESTS)

# Two lanes at the same time, since both wait much of the time; they take about equally long. The output of each target
# comes when the target has ended. Of tests that are many of a kind, a handful runs here: pytest says how many others it
# deselected, and test-full runs them all.
test: lint
	./lab/lab build >/dev/null
	$(MAKE) --no-print-directory --jobs=2 --output-sync=target on-nodes beside

on-nodes:
	$(MAKE) --no-print-directory lab LAB_TESTS="$(filter-out $(IMITATION),$(wildcard tests/lab/test_*.py))"
	$(MAKE) --no-print-directory lab LAB_TESTS=$(IMITATION)

# Not at the same time: the functional tests start orchestrations, which unit tests would see as other operations.
beside:
	$(MAKE) --no-print-directory unit
	$(MAKE) --no-print-directory docs
	$(MAKE) --no-print-directory other-salt
	$(MAKE) --no-print-directory functional FUNCTIONAL_TESTS="--ignore=$(ARCHIVE) tests/functional"
	$(MAKE) --no-print-directory integration
	$(MAKE) --no-print-directory chaos-one

test-full: lint unit versions chromium
	./lab/lab build >/dev/null
	$(MAKE) --no-print-directory pytest ARGS=tests
	$(BIN)/python -m tests.chaos --short

# The steps are independent, and each uses one core.
lint: $(VENV)/.done
	$(MAKE) --no-print-directory --jobs=2 --output-sync=target lint-types lint-style lint-imports

lint-style:
	! git grep --line-number -E '^(<<<<<<<|>>>>>>>) '
	$(BIN)/ruff check salt lab tests bench packaging docs
	$(BIN)/ruff format --check --diff salt lab tests bench packaging docs

lint-types:
	$(BIN)/mypy

lint-imports:
	PYTHONPATH=salt/_utils:lab $(BIN)/lint-imports

# Any test may be chosen, and the first one on nodes builds the lab.
pytest: TEST_S := 7200
pytest: $(VENV)/.done
	$(PYTEST) $(ARGS)

# The tests of a release run `make release`, which reads the package registry.
unit: $(VENV)/.done $(VENV_RELEASE)/.done
	$(ALONE) $(PYTEST) -m "not full" $(PARALLEL) $(COVERAGE) $(UNIT_TESTS)
	$(PYTEST) $(PARALLEL) tests/unit/release
	$(BIN)/coverage report --format=total --fail-under=90
	$(BIN)/coverage report --format=total --fail-under=98 --include='*/domain/*,*/reports/*'

# A test that finds nothing has no end: 124 says that its time is over.
properties: TEST_S := 0
properties: $(VENV)/.done
	@for test in $$($(PYTEST) -m hypothesis -k "$(ONLY)" --collect-only -q tests/unit | grep ::); do \
		echo "$$test"; code=0; \
		said=$$(timeout --signal=INT $(or $(MINUTES),30)m $(PYTEST) -q --hypothesis-profile=endless "$$test" 2>&1) || code=$$?; \
		test $$code = 124 || { echo "$$said"; exit 1; }; \
	done

functional: $(VENV)/.done
	./tests/machine
	$(ALONE) $(PYTEST) -m "not full" $(FUNCTIONAL_TESTS)

integration: $(VENV)/.done
	./tests/machine
	./lab/lab build >/dev/null
	$(ALONE) $(PYTEST) -m "not full" tests/integration

other-salt:
	$(MAKE) --no-print-directory salt-3006-installed TESTS="$(OTHER_SALT_TESTS)"

chaos-one: $(VENV)/.done
	./lab/lab build >/dev/null
	$(BIN)/python -m tests.chaos --seed $(CI_SEED) --runs 1 --again

lab: $(VENV)/.done
	./lab/lab build >/dev/null
	$(PYTEST) -m "not full" $(LAB_TESTS)

browser: $(VENV)/.done chromium
	$(PYTEST) tests/browser

chromium:
	@command -v chromium >/dev/null || { apt-get update -qq && apt-get install -y -qq chromium; }
	@command -v npm >/dev/null || { apt-get update -qq && apt-get install -y -qq npm; }

versions: salt-3006-synced salt-3006-installed salt-3007-synced salt-3007-installed salt-3008-synced salt-3008-installed
	@echo "== unit and functional tests passed: $^"

salt-3006-synced: $(VENV_3006)/.done
	$(ALONE) $(VENV_3006)/bin/python -m pytest $(LIMIT) $(TESTS)

salt-3006-installed: $(VENV_3006)/.done
	INSTALLED=installed $(ALONE) $(VENV_3006)/bin/python -m pytest $(LIMIT) $(TESTS)

salt-3007-synced: $(VENV_3007)/.done
	$(ALONE) $(VENV_3007)/bin/python -m pytest $(LIMIT) $(TESTS)

salt-3007-installed: $(VENV_3007)/.done
	INSTALLED=installed $(ALONE) $(VENV_3007)/bin/python -m pytest $(LIMIT) $(TESTS)

salt-3008-synced: $(VENV)/.done
	$(ALONE) $(VENV)/bin/python -m pytest $(LIMIT) $(TESTS)

salt-3008-installed: $(VENV)/.done
	INSTALLED=installed $(ALONE) $(VENV)/bin/python -m pytest $(LIMIT) $(TESTS)

bench: $(VENV)/.done
	./lab/lab build >/dev/null
	$(BIN)/python -m bench $(PARTS)

chaos: $(VENV)/.done
	./lab/lab build >/dev/null
	$(BIN)/python -m tests.chaos $(if $(SEED),--seed $(SEED)) $(if $(RUNS),--runs $(RUNS)) $(MORE) $(RUN)

docs: $(VENV_DOCS)/.done
	$(VENV_DOCS)/bin/sphinx-build --fail-on-warning --fresh-env --quiet -b html docs docs/_build/html
	git ls-files docs '*.md' pillar salt packaging lab/metalk8s_lab | xargs $(VENV_DOCS)/bin/codespell
	@echo docs/_build/html/add-nodes.html

# No environment: what an operator's machine has is enough.
bundle:
	@python3 packaging/bundle/build.py

release: $(VENV_RELEASE)/.done
	@PYTHONPATH=packaging $(VENV_RELEASE)/bin/python -m release

clean:
	rm -rf build dist docs/_build salt/_utils/*.egg-info .mypy_cache .pytest_cache .ruff_cache .hypothesis .coverage

# Another make, of another tree, may want the same environment at the same time: the lock lets one of them make it.
$(VENV)/.done: | tests/requirements.txt
$(VENV_3006)/.done: | tests/requirements-3006.txt
$(VENV_3007)/.done: | tests/requirements-3007.txt
$(VENV_DOCS)/.done: | docs/requirements.txt
$(VENV_RELEASE)/.done: | packaging/release/requirements.txt
$(CACHE)/venv-%/.done:
	@mkdir -p $(CACHE)
	flock $(@D).lock sh -c 'test -e $@ || ./tests/setup $(@D) $|'
