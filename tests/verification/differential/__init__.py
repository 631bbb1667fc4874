"""Compares generated payload classes and sagas with plain Python.

Each case starts a saga in a `Rehearsal`: from the SDK, from an edited copy of its class, as CLI JSON or as ProtoJSON.
Some cases use the edited copy as the participant. Lookups and compensations must get what their action got. A run also
fails if half of its cases are refused. A printed replay command works only until the generator changes.

`signatures` draws a second form of program: a saga function and steps that take ordinary parameters.
"""
