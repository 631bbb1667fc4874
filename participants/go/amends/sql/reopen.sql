UPDATE amends_barrier
SET state = 'running', response = NULL
WHERE ledger = $1 AND key = $2 AND state = 'done' AND response = $3
