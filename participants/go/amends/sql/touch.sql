UPDATE amends_barrier
SET state = state
WHERE ledger = $1 AND key = $2
