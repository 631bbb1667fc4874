"""Record each node's shared settings and the progress of long steps, and index the unreleased nodes."""

from __future__ import annotations

from alembic import op
from sqlalchemy import Column, Text, text

revision = "0025"
down_revision = "0024"


def upgrade() -> None:
    """An older node leaves both columns as they are."""
    comment = "Its ledger name and the other settings that nodes must share, as JSON; null: it recorded none."
    op.add_column("node", Column("settings", Text(), comment=comment))
    unreleased = text("NOT released")
    op.create_index("ix_node_unreleased", "node", ["node_id"], sqlite_where=unreleased, postgresql_where=unreleased)

    comment = "What a long step has last reported, as JSON; null: nothing."
    op.add_column("intent", Column("progress", Text(), comment=comment))
