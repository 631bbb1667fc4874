"""The program behind `.ci/run`. It runs before anything is installed, so it uses only the standard library.

Not everything fits in one run, so time is a budget. A *job* is a stage of `.ci/stages.toml`, or one tier of a test
module, with the time that `.ci/durations.tsv` records for it.

* The *parts* divide all jobs, so that several machines can run them side by side.
* The *turns* divide the jobs that not every run has.
* The default run has the stages that always run, one turn, and as many suites of the latest changes as still fit.

A plan depends only on the checkout and its history, so the same command repeats it on any machine.
"""
