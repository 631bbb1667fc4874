"""`make soak`: bursts of sagas on default settings, with real processes and real time.

The bursts have 200 and 2,000 sagas, whose sync and async steps sleep for 5 ms to 3 s. Another 100 call an HTTP API that
allows five requests a second, from a step with `rate=`. Half of each burst uses `client.run`, and half `client.open`.
Every 25th card is declined, and in four sagas the pivot raises `KeyError`.

Every saga must end as its card demands, and these counts must be zero:

* `repeated`: how often a handler succeeded again for the same saga.
* `needless_rollbacks`: sagas with a good card that rolled back.
* `unannounced`: sagas with an open dead letter for which no process logged a warning that names both the saga and a
  dead letter.

These figures depend on the machine, and are only printed:

* `ratio`: a burst's time divided by its ideal, which is the rounds of sleep on 12 threads, one async sleep, or the
  API's rate. The ideal has no processor time, which dominates bursts of short or async steps.
* `api_requests`: requests that the API received, including throttled ones.
* `peak memory`: each process's resident memory, sampled four times a second.
"""
