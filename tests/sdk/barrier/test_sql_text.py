"""Which statements count as writes, and which end a transaction."""

import pytest

from amends._storage.sql_text import ends_transaction, is_write


@pytest.mark.parametrize(
    "sql",
    [
        'UPDATE "stock" SET free = 1',
        "# It's MySQL.\nREPLACE INTO `stock` VALUES (1)",
        "SELECT 'a'; DELETE FROM stock",
        'WITH sold AS (UPDATE "stock" SET free = 0 RETURNING id) SELECT * FROM sold',
        "WITH one AS (SELECT 1) INSERT OR REPLACE INTO stock SELECT * FROM one",
        "LOAD DATA INFILE 'stock.csv' INTO TABLE stock",
        "COPY stock (id) FROM 'path/to/stock.csv'",
        "SET STATEMENT max_statement_time = 5 FOR DELETE FROM stock",
        "INSERT INTO amends_outbox (topic) VALUES ('a')",
        "UPDATE amends_shop.stock SET free = 1",
        "DELETE FROM shop_amends_log WHERE id = 1",
    ],
)
def test_write_is_recognized(sql):
    assert is_write(sql)


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT 'a; delete from stock'",
        "SELECT 1 -- first; update later",
        "WITH one AS (SELECT 'update me') SELECT * FROM one FOR UPDATE NOWAIT",
        "COPY (SELECT * FROM stock) TO STDOUT",
        'INSERT INTO "Tenant a".amends_barrier (ledger) VALUES (?)',
        "UPDATE amends_outbox_relay SET holder = ?",
        "DELETE FROM amends_outbox WHERE id = ?",
    ],
)
def test_reads_and_the_statements_of_amends_are_no_writes(sql):
    assert not is_write(sql)


@pytest.mark.parametrize("sql", ["END", "/* now */ commit", "ROLLBACK AND CHAIN", "SELECT 1; -- done\nCOMMIT"])
def test_end_of_a_transaction_is_recognized(sql):
    assert ends_transaction(sql)


@pytest.mark.parametrize(
    "sql",
    [
        "ROLLBACK TO SAVEPOINT a",
        "INSERT INTO notes VALUES ('paid; commit later')",
        "CREATE PROCEDURE p() AS $body$ BEGIN NULL; COMMIT; END $body$",
        "CREATE TRIGGER t AFTER INSERT ON a BEGIN DELETE FROM b; END",
    ],
)
def test_statement_that_only_resembles_an_end_is_none(sql):
    assert not ends_transaction(sql)
