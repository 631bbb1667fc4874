"""The search for declared sagas with long steps. It adds reports and handlers to that of `explorer`.

A handler whose call has ended without its answer is *cut off*. It lives until its next report, which it makes as late
as its heartbeat allows. A handler may also hang, and wake at any later time to do one more piece of its work.
"""
