"""Infers from the records what restarted code inside a sequence has repeated or skipped.

A restart that does not match the record has one of these results.

`resume="rerun"` rolls back, and `resume=True` commits as unproven, if the code:

* gives a new value, such as a time, beside the values that identify a finished turn with a step;
* gives a new input in place of a finished turn's, or requests a new step in a turn that runs again. If a stage makes
  the request, both forms roll back;
* takes fewer turns than before.

Only `resume="rerun"` gives a proven commit if the code continues an unfinished turn that has another input, or that
already has a text or a result. It also commits equal requests in two turns that their inputs do not tell apart, where
`resume=True` rolls back.

Both forms roll back if the code builds another request for a finished stage, or keeps asking the same question while it
only repeats earlier steps.

Both forms are at best unproven if the code:

* skips a turn whose item may come from a callback, a plugin, a plain tool or an instruction function, and whose input
  does not tell it from another turn;
* builds a stage's request with a value that changes on each call;
* skips or continues a turn that wrote a `temp:` key, or a key that other code has changed since;
* stops reading a sub-agent's events at its final response, so that the session has no end of that turn;
* skips an `LlmAgent` whose text it did not yield.
"""
