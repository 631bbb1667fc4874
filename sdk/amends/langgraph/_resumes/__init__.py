"""Checks a start, a resume or a state edit before any node runs, and makes it safe to repeat.

These rules apply to answers and updates:

* An answer reaches its question while a parallel subgraph waits at a breakpoint. The subgraph keeps waiting for `None`.
* Answers to parallel questions all count, with their updates. The last call continues the graph.
* A pending question's node may restart and no longer ask. After `None` or a `Command` without an answer, the graph then
  continues, so a node can poll for a condition. After a call that crashed or raised, the question stays pending. After
  the answer `True`, the graph continues, and no other node gets that answer.
* An answer that fails the interrupt's `response_schema` is refused, with the `ValidationError` as its cause. Valid
  answers to other questions in the same call count.
* An `update` passes a breakpoint. The waiting node gets the new state, but the conditional edge before it chooses again
  only after `update_state`.
"""
