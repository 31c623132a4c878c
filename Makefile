# `make demo` and `make test` install their prerequisites on Debian and Ubuntu, and list the missing ones elsewhere.
.DEFAULT_GOAL := help
.PHONY: help deps test-deps programs build package check clippy lint deny unit tidy short-simulation binary library test test-programs postgres on-servers end-to-end library long patroni packaging examples combinations upgrade old-postgres torture fuzz simulation pictures demo bench bench-incidents bench-scheduled bench-ring bench-rows bench-width clean

# `make test` uses the oldest and the newest version of Postgres, and the first seeds of the simulation.
quick_majors := 14 19
slow_majors := 15 16 17 18
majors := $(quick_majors) $(slow_majors)
quick_seeds := 2000
slow_seeds := 18000

fuzzed := any_ no_bytes no_text no_request no_file the_watermark_is every_token every_position what_is_printed \
  both_protocols_ no_secret_ a_tail_contains_ every_record_ all_records_of_a_partition_

# Every test build has the same packages and features, so that each crate is compiled once. The feature changes nothing
# until a test uses it. scripts/test-postgres has the same options.
test_build := --locked --workspace --features simulation
cargo_test := cargo test $(test_build)

# The number of tests on real servers that run in parallel. .config/nextest.toml keeps heavy tests from overlapping.
jobs ?= $(shell echo $$((3 * $$(nproc))))
nextest = "$$(scripts/deps nextest)" nextest run $(test_build) --test-threads $(jobs)
target = $(abspath $(or $(CARGO_TARGET_DIR),target))

# These targets run the binary under test.
with_binary := all-on-servers quick-on-servers slow-on-servers end-to-end library long patroni examples pictures combinations upgrade old-postgres torture
$(with_binary): programs binary
$(with_binary) packaging: export WALPOST_TEST_BINARY ?= $(target)/debug/walpost

# The settings of `make torture`. SEED is expanded once, because each use would otherwise read the clock again.
SEED ?= $(shell date +%s)
SEED := $(SEED)
MINUTES ?= 10

.PHONY: test-slow test-all all-on-servers quick-on-servers slow-on-servers

help: ## list the targets
	@sed -n 's/^\([a-z-]*\):[^#]*## \(.*\)/  make \1|\2/p' Makefile | awk -F'|' '{ printf "%-18s %s\n", $$1, $$2 }'

deps: ## install the build and test prerequisites (Debian, Ubuntu), except Rust
	@scripts/deps

programs: ## find or fetch Postgres 14 to 19 and Kafka
	@scripts/stack fetch postgres
	@scripts/stack fetch kafka

build: ## the release binary: target/release/walpost
	cargo build --release --locked

package: ## a Debian package, and an archive for other distributions: target/package
	@scripts/package deb
	@scripts/package release

check: lint unit tidy short-simulation ## formatting, lints, documentation, unit tests and the simulation; no servers

# The second Clippy pass checks the code as it is released, without the feature. rustdoc reuses its dependencies.
clippy:
	cargo clippy $(test_build) --all-targets -- -D warnings
	cargo clippy --locked -- -D warnings

lint: clippy ## formatting, Clippy, rustdoc, ShellCheck and go vet
	cargo fmt --check
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps --document-private-items
	scripts/lint-scripts
	if command -v go >/dev/null; then test -z "$$(gofmt -l benches)" && go vet -C benches/poller && go vet -C benches/delay; fi

# The checks of cargo-deny. `make deny checks=advisories` checks for known vulnerabilities, and needs network access.
checks ?= licenses bans sources
deny: ## licences and origin of every dependency, by cargo-deny
	$$(scripts/deps deny) --log-level error --locked check --hide-inclusion-graph $(checks)

# The property tests try the same cases in every run. `make fuzz` tries others.
unit: export PROPTEST_RNG_SEED ?= 1
unit: ## the unit tests, or those whose name contains a string (only=stream::ack)
	$(cargo_test) --profile dev --lib -- $(only)

tidy: ## the conventions of the source, the manual and the deployment files
	$(cargo_test) --test tidy

short-simulation: ## 20,000 seeds of the simulation
	$(cargo_test) --test simulation

test-deps: ## install the additional programs that `make test` needs
	@scripts/deps examples
	@scripts/deps browser
	@scripts/deps nextest >/dev/null

postgres $(filter-out examples pictures torture,$(with_binary)): export TMPDIR := $(shell scripts/scratch-dir)

# Outside CI, a test that lacks a program or a privilege is skipped, and is listed at the end.
test test-slow test-all end-to-end long: export WALPOST_TEST_SKIPPED = $(target)/skipped-tests.txt
submake = $(MAKE) --no-print-directory
test: test-deps programs ## the quick tests and the central guarantees, on real servers
	@mkdir -p $(target) && : >$(WALPOST_TEST_SKIPPED)
	@$(submake) test-programs unit tidy
	WALPOST_SIM_SEEDS=$(quick_seeds) $(cargo_test) --test simulation -- --skip each_injected_bug
	@$(submake) postgres quick-on-servers majors="$(quick_majors)"
	@sort -u $(WALPOST_TEST_SKIPPED)

test-slow: test-deps programs ## the tests that `make test` omits
	@mkdir -p $(target) && : >$(WALPOST_TEST_SKIPPED)
	@$(submake) test-programs
	WALPOST_SIM_FROM=$(quick_seeds) WALPOST_SIM_SEEDS=$(slow_seeds) $(cargo_test) --test simulation -- every_seed each_injected_bug
	@$(submake) postgres slow-on-servers majors="$(slow_majors)"
	@sort -u $(WALPOST_TEST_SKIPPED)

# The tests on servers leave the cores idle whenever they wait for timers or for each other, so the others run beside them.
test-all: test-deps programs ## the tests of `make test` and `make test-slow`, in less time than both
	@mkdir -p $(target) && : >$(WALPOST_TEST_SKIPPED)
	@$(submake) test-programs
	@scripts/side-by-side '$(submake) all-on-servers' '$(submake) --keep-going postgres tidy unit short-simulation jobs=2'
	@sort -u $(WALPOST_TEST_SKIPPED)

# One call builds all test programs, so that Cargo can keep every core busy.
test-programs:
	$(cargo_test) --test '*' --no-run

# With a test among the targets, the dependencies get the same features as in the other test builds.
binary:
	cargo build $(test_build) --profile test --bin walpost --test end_to_end

postgres: ## the replication protocol and the tests of SQL statements, on Postgres 14 to 19
	$(cargo_test) --test wire --test sql --no-run
	printf '%s\n' $(majors) | xargs -n 1 -P $(jobs) scripts/test-postgres

# These tests run the built binary: the end-to-end tests, two minutes of torture with a fixed seed, and the packages.
# The slow ones are the torture, the packages, and the tests whose names end with _slow.
on_servers = $(nextest) --test end_to_end --test library --test torture --test packaging
all-on-servers:
	$(on_servers)

quick-on-servers:
	$(on_servers) --profile quick

slow-on-servers:
	$(on_servers) --profile quick --ignore-default-filter --filterset 'not default()'

end-to-end: ## the end-to-end tests, or those whose name contains a string (only=kafka::outage)
	@mkdir -p $(target) && : >$(WALPOST_TEST_SKIPPED)
	$(nextest) --test end_to_end $(only)
	@sort -u $(WALPOST_TEST_SKIPPED)

library: ## the tests that need both servers and walpost's library (only=TEXT)
	$(nextest) --test library $(only)

long: ## the end-to-end tests that `make test-all` omits because of their duration (only=TEXT)
	@mkdir -p $(target) && : >$(WALPOST_TEST_SKIPPED)
	$(nextest) --profile long --run-ignored only --test end_to_end --test library $(only)
	@sort -u $(WALPOST_TEST_SKIPPED)

patroni: jobs = $(shell nproc)
patroni: ## switchovers and failovers of a real Patroni cluster; needs micromamba (only=TEXT)
	$(nextest) --profile patroni --run-ignored only --test end_to_end $(only)

packaging: programs ## test the packages, image, chart, macOS and arm64; needs root and micromamba; slow at first
	@scripts/deps packaging
	"$$(scripts/tools actionlint)/actionlint"
	scripts/cross macos
	cargo test --locked --workspace --no-default-features --features vendored --test packaging -- --include-ignored
	cargo test --locked --workspace --no-default-features --features vendored --test end_to_end -- --include-ignored --test-threads 1 installed::

# The property tests cover every parser of external input, and every rule that is stated as a property.
cases ?= 1000000
fuzz: ## the property tests with a million cases each; takes a long time (cases=N)
	PROPTEST_CASES=$(cases) cargo test --locked --release --lib -- $(fuzzed)

seeds ?= 1000000
simulation: ## a million seeds of the simulation; takes a long time (seeds=N)
	WALPOST_SIM_SEEDS=$(seeds) cargo test --locked --release --features simulation --test simulation -- --nocapture every_seed

examples: ## every example, including those that take minutes to build, and the framework guides
	@scripts/deps examples
	@scripts/deps rails
	WALPOST_TEST_EXAMPLES=python,node,go,java,spring,laravel,rust \
	  $(cargo_test) --test end_to_end -- --nocapture --include-ignored --test-threads=1 examples:: guides::

pictures: ## the pictures of the status page, into docs/states; needs Chromium
	$(cargo_test) --test end_to_end -- --ignored pictures::

combinations: ## cleanup with random features, faults and commands (range=1..100 or range=3,17; jobs=N at once)
	WALPOST_TEST_SEEDS=$(or $(range),1..100) WALPOST_TEST_JOBS=$(jobs) \
	  $(cargo_test) --test end_to_end -- --ignored --nocapture cleanup::combinations::

# The commits of the releases whose stored data must stay usable, with the oldest first.
releases := 715cab0 858526a 9be9139 8452a37 3dc2f11 4ca5465 c1544d0 f0b99f2 1f42372 fc01f62
upgrade: ## upgrades from earlier releases, and a rolling update from the last one; builds those releases once
	binaries=$$(for commit in $(releases); do scripts/previous-release $$commit || exit; done) && \
	  $(MAKE) --no-print-directory binary && WALPOST_TEST_RELEASES=$$binaries \
	  $(cargo_test) --test end_to_end -- --ignored --test-threads $(jobs) earlier_release::

# The walsender of this version can go on using a publication that has changed.
old_minor := 17.4
old-postgres: ## the tests of publication changes on an old minor version of Postgres; needs micromamba
	bindir=$$(scripts/tools postgres $(old_minor)) && \
	  WALPOST_TEST_MAJOR_BINDIR=$$bindir $(cargo_test) --test end_to_end -- --test-threads $(jobs) \
	  postgres::publication:: omitted_rows:: readable_slot:: deleted_rows:: tables::foreign:: tables::added:: an_unreported_rollback

torture: ## inject random faults for MINUTES (default: 10), chosen by SEED (default: the current time)
	SEED=$(SEED) MINUTES=$(MINUTES) $(cargo_test) --test torture -- --nocapture no_row

# An interrupted run continues where it stopped, because the results are kept in the target directory.
comparison = cargo bench --locked --bench comparison --
form ?= short
baseline ?= $$(scripts/previous-release $(lastword $(releases)) --release)
bench: programs ## compare walpost with its peers and update the manual; needs root, and over an hour (form=usual or long: more)
	baseline=$(baseline) && $(comparison) plan --form $(form) --baseline "$$baseline"
	$(comparison) report
	$(comparison) costs
	$(comparison) tenants

bench-incidents: programs ## the delays and duplicates during everyday incidents (only=failover,analyze)
	$(comparison) incidents $(if $(only),--only $(only))

bench-scheduled: programs ## the delay and the cost of scheduled events, with a million waiting rows
	$(comparison) scheduled

bench-ring: programs ## the ring of partitions at a high volume, and its costs; about 35 minutes (only=inserts,cleanup,volume)
	$(comparison) ring $(if $(only),--only $(only))

bench-rows: ## the cost of a row in each stage, without servers, compared with the previous commit (base=COMMIT)
	@scripts/bench-rows $(base)

bench-width: ## the costs of the commands and modes at two sizes; needs the broker of scripts/stack
	cargo build --locked --release
	@scripts/bench-width $(target)/release/walpost

demo: ## relay sample orders from a real Postgres to a real Kafka
	@scripts/demo

clean: ## remove the build output; downloaded programs stay in the cache
	cargo clean
