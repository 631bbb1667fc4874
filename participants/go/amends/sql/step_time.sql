SELECT step_time FROM amends_barrier
WHERE ledger = $1 AND key = $2
