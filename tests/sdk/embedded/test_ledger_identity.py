"""An application keeps its ledger and its idempotency keys, and shares neither with another one."""

import asyncio
from contextlib import contextmanager
from urllib.parse import quote

import pytest

import amends
from amends import Compensated, EmbeddedError, ParticipantServer, Saga, SagaClient, Service, current_step
from amends._protocol.keys import key_uuid
from amends_coordinator import bootstrap
from amends_coordinator.read_only import serve_read_only
from tests.sdk.embedded.shared_ledger import separate_coordinator, sql
from tests.sdk.embedded.shop import BOUND, QUICK, SERVICES, Order, approve, calls, mail
from tests.support.pgbouncer import pgbouncer
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SUPABASE_PATH = r'"\$user", public, extensions'
SESSION_STATE = "SELECT session_user, current_user, current_setting('search_path')"

cards = Service("identity.Cards", barrier=False)


@cards.step
def charge(order: Order) -> None:
    step = current_step()
    assert str(step.key_uuid) == str(key_uuid(step.ledger, step.key))
    calls.append(step.ledger)


checkout = Saga("checkout", input=Order)
checkout.pivot("pay", charge(checkout.input))


async def buy(url, saga_id="order-1", *, name="amends-embedded", **settings):
    async with amends.embedded(url, services=[cards], name=name, settings=QUICK | settings) as client:
        await (await client.start(checkout, Order(), saga_id=saga_id)).wait(BOUND)


class Hosted:
    """A database whose users are not superusers. `shop` and `other` may create schemas; `anon` may not."""

    def __init__(self, url):
        self._url = url

    def run(self, statements):
        return sql(self._url, statements.format(database=self._url.rpartition("/")[2]))

    def url(self, role="shop", path=""):
        return self._url.replace("postgres@", f"{role}@") + (path and f"?options={quote(f'-csearch_path={path}')}")

    def ledgers(self):
        return [name for (name,) in self.run("SELECT schemaname FROM pg_tables WHERE tablename = 'saga' ORDER BY 1")]


@pytest.fixture
def hosted(postgres_database):
    database = Hosted(postgres_database)
    database.run("""
        CREATE ROLE shop LOGIN; CREATE ROLE other LOGIN; CREATE ROLE anon LOGIN;
        CREATE SCHEMA extensions; CREATE SCHEMA tenant;
        GRANT CREATE ON DATABASE {database} TO shop, other;
        GRANT ALL ON SCHEMA public, extensions, tenant TO shop, other;
        ALTER DEFAULT PRIVILEGES FOR ROLE shop IN SCHEMA public GRANT ALL ON TABLES TO anon
    """)
    yield database
    database.run("".join(f"DROP OWNED BY {role} CASCADE; DROP ROLE {role};" for role in ("shop", "other", "anon")))


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_older", [False, True])
async def test_changed_search_path_keeps_the_ledger(hosted, is_older):
    await buy(hosted.url())
    for change in (
        'ALTER DATABASE {database} SET search_path = "$user", public, extensions',
        "CREATE SCHEMA AUTHORIZATION shop",
        "ALTER ROLE shop SET search_path = extensions, public",
    ):
        hosted.run(change)
        if is_older:
            hosted.run("UPDATE amends_ledger.node SET login = NULL")
        await asyncio.to_thread(bootstrap.migrate, hosted.url())
        await buy(hosted.url(), name="renamed")

    await buy(hosted.url(path="public,extensions"))
    assert len(calls) == 1
    assert hosted.ledgers() == ["amends_ledger"]


async def test_ledger_is_found_after_its_schema_leaves_the_path(hosted):
    hosted.run("ALTER ROLE shop SET search_path = tenant")
    await buy(hosted.url())
    hosted.run("ALTER ROLE shop RESET search_path")
    await buy(hosted.url())
    with pytest.raises(EmbeddedError, match="in tenant is meant: set AMENDS_LEDGER_SCHEMA"):
        await amends.embedded(hosted.url(), services=[mail], name="mail").__aenter__()
    assert len(calls) == 1
    assert hosted.ledgers() == ["tenant"]


@pytest.mark.exhaustive
async def test_search_paths_keep_copies_of_one_application_apart(hosted):
    hosted.run("GRANT shop TO other; ALTER ROLE other SET search_path = extensions")
    for url in [hosted.url(path="tenant,public"), hosted.url(), hosted.url("other")] * 2:
        await buy(url)
    for _ in range(2):
        await buy(hosted.url(path="public,missing"), name="billing")
    await buy(hosted.url(path="public"))
    assert hosted.ledgers() == ["amends_ledger", "amends_ledger_billing", "extensions", "public", "tenant"]
    assert len(calls) == 5


@pytest.mark.exhaustive
async def test_ledger_that_appears_on_the_path_does_not_replace_the_used_one(hosted):
    await buy(hosted.url())
    async with amends.embedded(hosted.url(path="public"), services=[mail], name="mail", settings=QUICK):
        pass
    await buy(hosted.url())
    assert len(calls) == 1
    assert hosted.ledgers() == ["amends_ledger", "public"]


@pytest.mark.exhaustive
async def test_second_application_keeps_its_ledger_when_the_path_becomes_the_default(hosted):
    """A restore causes this, because `pg_dump` omits `ALTER DATABASE ... SET`."""
    hosted.run(f"ALTER DATABASE {{database}} SET search_path = {SUPABASE_PATH}; GRANT other TO shop")
    async with amends.embedded(hosted.url("other"), services=[mail], name="mail", settings=QUICK):
        pass
    await buy(hosted.url(), name="billing")
    hosted.run("ALTER DATABASE {database} RESET search_path")
    await buy(hosted.url(), name="billing")
    assert calls == ["billing"]
    assert hosted.ledgers() == ["amends_ledger", "amends_ledger_billing"]


@pytest.mark.provokes("other-ledgers")
@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("setup", "schema"),
    [("ALTER ROLE shop SET search_path = tenant", "tenant"), ("CREATE SCHEMA AUTHORIZATION shop", "shop")],
)
async def test_role_with_the_default_path_stays_apart_from_a_ledger_that_it_can_read(hosted, setup, schema):
    """Released programs keep two copies apart this way. A role that replaces another must name the schema."""
    hosted.run(f"{setup}; GRANT shop TO other")
    await asyncio.to_thread(bootstrap.migrate, hosted.url())
    await buy(hosted.url())
    await buy(hosted.url("other"), ledger_schema=schema)
    assert len(calls) == 1
    assert hosted.ledgers() == [schema]
    await buy(hosted.url("other"))
    assert len(calls) == 2
    assert hosted.ledgers() == ["amends_ledger", schema]


@pytest.fixture
def pooled(postgres, hosted):
    """Start a PgBouncer with one server connection, on which another client has run `leaked`."""

    @contextmanager
    def start(leaked="", *, role="shop", path="", connect_query=""):
        with pgbouncer(postgres, hosted.url(role, path), pool_size=1, connect_query=connect_query) as url:
            if leaked:
                sql(url, leaked)
            yield url

    return start


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("login_path", "schema", "role", "leaked"),
    [
        ("DEFAULT", "amends_ledger", "shop", "SET search_path TO public"),
        ("DEFAULT", "amends_ledger", "shop", "SELECT set_config('search_path', '', false)"),
        ("tenant", "tenant", "shop", "SET search_path TO missing"),
        ('"$user"', "shop", "shop", "SET ROLE other"),
        ('"$user"', "postgres", "postgres", "SET SESSION AUTHORIZATION other"),
    ],
)
async def test_set_of_another_client_does_not_hide_the_ledger(hosted, pooled, login_path, schema, role, leaked):
    hosted.run(f"ALTER DATABASE {{database}} SET search_path TO {login_path}; GRANT other TO shop")
    if schema == role:
        hosted.run(f"CREATE SCHEMA AUTHORIZATION {role}")

    await buy(hosted.url(role))
    hosted.run(f"GRANT ALL ON SCHEMA {schema} TO other; GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO other")
    with pooled(leaked, role=role) as url:
        state = sql(url, SESSION_STATE)
        await asyncio.to_thread(bootstrap.migrate, url)
        await buy(url)
        assert sql(url, SESSION_STATE) == state

    assert len(calls) == 1
    assert hosted.ledgers() == [schema]


async def test_coordinator_and_reader_find_an_older_ledger_after_a_set(hosted, pooled, sockets):
    await buy(hosted.url())
    hosted.run("UPDATE amends_ledger.node SET login = NULL, application = 'null'")
    reader = f"unix:{sockets}/reader"
    with pooled("SET search_path TO public") as url:
        async with serve_read_only(bootstrap.Settings.load(ledger_url=url), reader), SagaClient(reader) as client:
            assert (await client.get("order-1")).saga_id == "order-1"
        async with separate_coordinator(url) as address, SagaClient(address) as client:
            assert (await client.get("order-1")).saga_id == "order-1"
    assert hosted.ledgers() == ["amends_ledger"]


@pytest.mark.exhaustive
async def test_set_that_may_select_another_ledger_is_refused(hosted, pooled):
    await buy(hosted.url())
    with pooled("SET search_path TO tenant") as url:
        with pytest.raises(EmbeddedError, match=r"search_path tenant.* in amends_ledger is meant.*SET LOCAL"):
            await buy(url)
        with pytest.raises(bootstrap.LedgerError, match="in amends_ledger is meant"):
            await asyncio.to_thread(bootstrap.migrate, url)
        assert hosted.ledgers() == ["amends_ledger"]

        await buy(hosted.url(path="tenant"), "order-2")
        with pytest.raises(EmbeddedError, match="in amends_ledger or tenant is meant"):
            await buy(url)
        await buy(url, ledger_schema="amends_ledger")

    assert len(calls) == 2


async def test_ledger_created_after_a_set_is_found_without_it(hosted, pooled):
    with pooled("SET search_path TO public") as url:
        await buy(url)
        await buy(url)
    await buy(hosted.url())
    assert len(calls) == 1
    assert hosted.ledgers() == ["amends_ledger"]


async def test_ledger_that_a_set_selected_is_refused_without_it(hosted, pooled):
    """The direct login may be the same application, or a copy that the `connect_query` keeps apart."""
    with pooled(connect_query="SET search_path TO tenant") as url:
        await buy(url)
        with pytest.raises(EmbeddedError, match="in tenant is meant: set AMENDS_LEDGER_SCHEMA"):
            await buy(hosted.url())
        await buy(hosted.url("other"))
        await buy(url)
    assert len(calls) == 2
    assert hosted.ledgers() == ["amends_ledger", "tenant"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("role", ["shop", "other"])
async def test_ledger_that_a_set_selected_is_not_replaced_by_that_of_another_application(hosted, pooled, role):
    hosted.run("GRANT other TO shop")
    async with amends.embedded(hosted.url(role), services=[mail], name="mail", settings=QUICK):
        pass
    with pooled("SET search_path TO tenant") as url:
        await buy(url)
        sql(url, "RESET search_path")
        with pytest.raises(EmbeddedError, match="the one in tenant is meant"):
            await buy(url)
    assert len(calls) == 1


async def test_pooler_that_ignores_the_path_of_the_url_does_not_hide_the_ledger(hosted, pooled):
    await buy(hosted.url(path="tenant,public"))
    with pooled(path="tenant,public") as url:
        with pytest.raises(EmbeddedError, match=r"ignores the URL's search_path.* in tenant.*AMENDS_LEDGER_SCHEMA"):
            await buy(url)
        await buy(url, ledger_schema="tenant")
    assert len(calls) == 1
    assert hosted.ledgers() == ["tenant"]


async def test_path_that_a_pooler_ignored_creates_no_ledger_on_a_direct_connection(hosted, pooled):
    with pooled(path="tenant") as url:
        await buy(url)
        await buy(url)
    with pytest.raises(EmbeddedError, match="in amends_ledger is meant: set AMENDS_LEDGER_SCHEMA"):
        await buy(hosted.url(path="tenant"))
    assert len(calls) == 1
    assert hosted.ledgers() == ["amends_ledger"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("path", "own"), [("DEFAULT", []), (SUPABASE_PATH, ["amends_ledger_billing"])])
async def test_second_application_gets_the_same_ledger_with_and_without_a_set(hosted, pooled, path, own):
    hosted.run(f"ALTER ROLE shop SET search_path = {path}")
    async with amends.embedded(hosted.url("other"), services=[mail], name="mail", settings=QUICK):
        hosted.run("GRANT other TO shop")
    with pooled("SET search_path TO public") as url:
        await buy(url, name="billing")
    await buy(hosted.url(), name="billing")
    assert len(calls) == 1
    assert hosted.ledgers() == ["amends_ledger", *own]


@pytest.mark.exhaustive
async def test_connect_query_keeps_its_ledger_beside_others(hosted, pooled):
    await buy(hosted.url(path="tenant"))  # records the login that older releases record for a `connect_query`
    await buy(hosted.url(path="extensions"), "order-2")
    async with amends.embedded(hosted.url(), services=[mail], name="mail", settings=QUICK):
        pass

    with pooled(connect_query="SET search_path TO tenant") as url:
        await buy(url)
        await buy(url)
        sql(url, "SET search_path TO public")
        with pytest.raises(EmbeddedError, match="the one in tenant is meant"):
            await buy(url)

    assert len(calls) == 2
    assert hosted.ledgers() == ["amends_ledger", "extensions", "tenant"]


@pytest.mark.exhaustive
async def test_path_that_a_pooler_takes_from_the_url_keeps_copies_apart(hosted, pooled):
    """The `connect_query` stands in for `track_extra_parameters`, which needs a newer PgBouncer and PostgreSQL."""
    await buy(hosted.url())
    with pooled(path="tenant,public", connect_query="SET search_path TO tenant, public") as url:
        await buy(url)
        await buy(url)
    assert len(calls) == 2
    assert hosted.ledgers() == ["amends_ledger", "tenant"]


@pytest.mark.parametrize("migrates_first", [False, True])
async def test_new_ledger_is_hidden_from_the_api_role_of_supabase(hosted, migrates_first):
    hosted.run(f"ALTER ROLE shop SET search_path = {SUPABASE_PATH}; ALTER ROLE shop SET statement_timeout = '8s'")
    hosted.run("CREATE PUBLICATION everything FOR ALL TABLES")
    if migrates_first:
        await asyncio.to_thread(bootstrap.migrate, hosted.url())
    await buy(hosted.url(), name="shop")
    assert calls == ["shop"]
    assert hosted.ledgers() == ["amends_ledger"]
    assert hosted.run("SELECT * FROM information_schema.table_privileges WHERE grantee = 'anon'") == []


@pytest.mark.exhaustive
async def test_each_refusal_names_its_remedy(hosted):
    async def refused(remedy, **settings):
        with pytest.raises(EmbeddedError, match=remedy):
            await buy(hosted.url("anon"), **settings)

    hosted.run(f"ALTER DATABASE {{database}} SET search_path = {SUPABASE_PATH}")
    await refused('GRANT CREATE ON DATABASE.*CREATE SCHEMA "amends_ledger"')
    await refused('CREATE ON SCHEMA "public"', ledger_schema="public")
    await buy(hosted.url())
    hosted.run("""
        ALTER ROLE anon NOLOGIN CONNECTION LIMIT 0; REVOKE CONNECT ON DATABASE {database} FROM PUBLIC;
        ALTER TABLE amends_ledger.amends_version ENABLE ROW LEVEL SECURITY
    """)
    for remedy, statement in {
        "ALTER ROLE ... LOGIN": "ALTER ROLE anon LOGIN",
        "raise CONNECTION LIMIT": "ALTER ROLE anon CONNECTION LIMIT 20",
        "GRANT CONNECT": "GRANT CONNECT ON DATABASE {database} TO anon",
        "USAGE on amends_ledger": "GRANT USAGE ON SCHEMA amends_ledger TO anon",
        "DISABLE ROW LEVEL": "ALTER TABLE amends_ledger.amends_version DISABLE ROW LEVEL SECURITY",
        "ON ALL TABLES": "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA amends_ledger TO anon;"
        "GRANT USAGE ON ALL SEQUENCES IN SCHEMA amends_ledger TO anon",
    }.items():
        await refused(remedy)
        hosted.run(statement)

    await buy(hosted.url("anon"), "order-2")
    assert len(calls) == 2
    assert hosted.ledgers() == ["amends_ledger"]

    hosted.run("UPDATE amends_ledger.amends_version SET version_num = '0021'")
    await refused("as the role that owns the tables")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("database", ["url", "postgres_database"])
async def test_stored_name_survives_a_rename_and_a_move(request, database, sockets):
    url = request.getfixturevalue(database)
    await buy(url, name="shop")
    await buy(url, "order-2", name="store")
    with pytest.raises(EmbeddedError, match=r"stores the name 'shop'.*unset AMENDS_LEDGER_NAME"):
        await buy(url, ledger_name="default")

    async with separate_coordinator(url) as address:
        server = ParticipantServer("store", coordinator=address)
        server.add(cards)
        async with server, SagaClient(address) as client:
            await server.announced()
            await client.run(checkout, Order())

    assert calls == ["shop"] * 3
    address = f"unix:{sockets}/reader"
    async with serve_read_only(bootstrap.Settings.load(ledger_url=url), address), SagaClient(address) as client:
        (pay,) = (await client.get("order-1")).intents
    assert pay.idempotency_key_uuid == str(key_uuid("shop", pay.idempotency_key))


async def test_renamed_application_undoes_earlier_steps(url):
    async with amends.embedded(url, services=SERVICES, name="shop") as client:
        await client.start(approve, Order(), saga_id="old")
        await eventually(lambda: calls, what="the first step")
    async with amends.embedded(url, services=SERVICES, name="store") as client:
        await client.signal("old", "approval", Order("declined"))
        assert isinstance(await client.handle(approve, "old").wait(BOUND), Compensated)
    assert calls == ["reserve old", "release old"]


@pytest.mark.provokes("unnamed-ledger")
async def test_name_that_is_added_later_warns_until_the_setting_decides(url, caplog):
    await buy(url, ledger_name="default")  # as release 0.11.0 named a ledger
    await buy(url, "order-2", name="shop")
    assert "AMENDS_LEDGER_NAME=shop" in caplog.text

    await buy(url, "order-3", name="shop", ledger_name="default")
    await buy(url, "order-4", name="shop", ledger_name="shop")
    assert caplog.text.count("name= is not part") == 1
    assert calls == ["default", "default", "default", "shop"]


async def test_stored_name_gives_no_warning(url, caplog):
    await buy(url, name="shop")
    await buy(url, "order-2", name="store")
    assert "name= is not part" not in caplog.text


async def test_setting_takes_precedence_and_a_used_ledger_takes_no_name(url, monkeypatch):
    monkeypatch.setenv("AMENDS_LEDGER_NAME", "staging")
    await buy(url, name="shop")
    monkeypatch.delenv("AMENDS_LEDGER_NAME")
    await buy(url, "order-2", name="shop")
    assert calls == ["staging", "staging"]


async def test_unnamed_ledgers_share_no_keys_and_each_keeps_its_own(tmp_path):
    for file, saga_id in (("books", "order-1"), ("tickets", "order-1"), ("books", "order-2")):
        await buy(f"sqlite:///{tmp_path}/{file}.db", saga_id)

    books, tickets, books_again = calls
    assert books == books_again != tickets


async def test_workers_that_start_together_give_a_new_ledger_one_name(postgres_database):
    await asyncio.gather(*(buy(postgres_database, f"order-{number}") for number in range(3)))
    await buy(postgres_database, "later")

    assert calls == [calls[0]] * 4
    assert calls[0].startswith("ledger-")


async def test_generated_name_can_be_replaced_while_the_ledger_is_idle(url):
    await buy(url)
    await buy(url, "order-2", ledger_name="shop")
    await buy(url, "order-3")

    assert calls[1:] == ["shop", "shop"]
