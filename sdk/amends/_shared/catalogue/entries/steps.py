"""Steps and workers."""

from amends._shared.catalogue.kinds import Level, WarningKind

FLASK_CONTEXT = WarningKind(
    "flask-context",
    Level.MISTAKE,
    "amends.participant",
    "the steps are served inside a Flask application context, so they all share one `g` and one `db.session`, and"
    " writes can be lost. Serve them outside it",
    "Every step inherits the context in which its server started. Start the server in an empty one, as in"
    " `contextvars.Context().run(asyncio.run, server.serve())`. Then enter `with app.app_context():` in each step that"
    " needs it.",
)
