# The benchmarks as the manual shows them. Run `make bench-NAME` in the repository's root, which installs the lab first.

BIN := .venv/bin
ARGS ?=

# `make bench-NAME` runs `trainingkit bench NAME` and stores the result that the manual shows. The variables below adjust
# single benchmarks. These targets must not be .PHONY, because make skips pattern rules for those.
RESULTS := benchmarks/results
BENCH = $*
JSON = --json $(RESULTS)/$*.json
bench-%:
	@mkdir -p $(RESULTS)
	@$(BIN)/trainingkit bench $(BENCH) $(JSON) $(ARGS)

bench-headline: BENCH = headline --cases chat-lora,chat-full,chat-lora-4
bench-headline: JSON = --json $(RESULTS)/headline-chats.json
bench-efficiency-pretrain: BENCH = efficiency --cases pretrain
bench-headline-job: BENCH = headline --cases whole-job --cold
bench-headline-default: BENCH = headline --cases long-job --all-cores
bench-headline-long: BENCH = headline --cases long-job
bench-headline-targets: BENCH = headline
bench-headline-targets: JSON = --json $(RESULTS)/headline.json
bench-network bench-exchange: BENCH = $* --page $(RESULTS)/$*.html
bench-cluster-pauses: BENCH = cluster --workloads gpt,gpt-3d --pauses-only
bench-titan-steps: BENCH = titan --parts steps
bench-titan-link: BENCH = titan --parts link
bench-papers-experts: BENCH = papers --part experts
bench-pace: BENCH = scale --parts pace --parallel 1 --minutes 95
bench-rehearsal: BENCH = scale --parts rehearsal
bench-rehearsal-split: BENCH = scale --parts rehearsal --jobs 70B-32-p2-c2-t8
bench-balance: BENCH = balance --minutes 22
bench-rivals: BENCH = quality --task full
bench-rivals: JSON = --json $(RESULTS)/quality-full.json
bench-parallel-layouts: BENCH = parallel
bench-parallel-layouts: JSON = --json $(RESULTS)/parallel.json
bench-parallel-links: BENCH = parallel --links
bench-chaos-kills: BENCH = chaos --parts kills,local-kills,torchrun
bench-chaos-kills: JSON = --json $(RESULTS)/chaos.json
bench-chaos-joins: BENCH = chaos --parts goodput,loss,faults,torchft
bench-chaos-delay: BENCH = chaos --parts kills,leaves,goodput --delay 20ms
bench-chaos-tunnel: BENCH = chaos --parts tunnel,relay
bench-network-auto-%: BENCH = network --codec auto --link $(*:network-auto-%=%) --contenders plain --rounds 8 --minutes 3 --loss-steps 0

# A benchmark in parts runs all of them, one at a time, and fails if any part does.
.PHONY: bench-parallel bench-chaos bench-network-auto
bench-parallel: PARTS = parallel-layouts parallel-links
bench-chaos: PARTS = chaos-kills chaos-joins
bench-network-auto: PARTS = $(addprefix network-auto-,100mbit 25mbit 10mbit 1gbit unshaped)
bench-parallel bench-chaos bench-network-auto:
	@$(MAKE) --file lab/Makefile --no-print-directory --keep-going --jobs=1 $(addprefix bench-,$(PARTS))
