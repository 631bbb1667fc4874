UPDATE amends_barrier
SET state = 'undone'
WHERE ledger = $1 AND key = $2
