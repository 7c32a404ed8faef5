"""What a run prints and announces while it works.

Start at ``progress``, through which a run reports everything. It passes its ``lines`` to stderr and
the journal, and ``events`` to Salt's event bus. On a terminal, ``live_display`` redraws the lines
that ``live_view`` formats.
"""
