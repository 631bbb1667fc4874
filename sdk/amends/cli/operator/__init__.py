"""What the CLI and the web console share: the connection, payloads as JSON, filters, timelines and bulk commands."""
