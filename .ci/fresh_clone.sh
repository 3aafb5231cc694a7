# shellcheck shell=bash
# The "clone" step of .ci/run, which sources this file. It runs the README's commands in a fresh
# clone, from a working directory outside the clone. The first failing command aborts the step.

clone=$WORK/clone
git clone --quiet --no-hardlinks "$ROOT" "$clone"
[ -z "$(git status --porcelain)" ] || say 'The clone is without the changes that are not committed.'
cd /

without_indexes() { PIP_NO_INDEX=1 PIP_FIND_LINKS='' PIP_CONFIG_FILE=/dev/null "$@"; }

demo_prints_counts() {
    "$clone/scripts/demo" | tee "$WORK/demo.txt"
    grep -q 'How to go on' "$WORK/demo.txt"
    [ "$(wc -l <"$WORK/demo.txt")" -gt 20 ]
}

say 'scripts/demo, and again without package indexes'
demo_prints_counts
without_indexes demo_prints_counts

say 'scripts/test of the README, and of all files whether they load without package indexes'
"$clone/scripts/test" -q -n 0 tests/project/test_readme.py
# No test runs here, so pytest does not need to rewrite the assertions.
without_indexes "$clone/scripts/test" --medium -qq --collect-only --assert=plain | tail -n 5

say 'pip install -r requirements.txt into a fresh environment, and the example'
"$FOUND_PYTHON" -m venv "$WORK/fresh"
cd "$clone"
"$WORK/fresh/bin/pip" install --quiet -r requirements.txt 2>&1 | tail -n 15 | mask_addresses
"$WORK/fresh/bin/python" examples/word_count.py --file examples/sample.txt | tee "$WORK/words.txt"
grep -q '942  words, 290 of them distinct' "$WORK/words.txt"

# Deleting the environments mostly waits for the disk, so do it now instead of at the end of the run.
cd /
rm -rf "$clone" "$WORK/fresh" >/dev/null 2>&1 &
