"""The rules for calls that cannot be sent yet, because they have no slot or their participant is down."""
