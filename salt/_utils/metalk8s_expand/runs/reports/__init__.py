"""The report of a run that added or removed nodes, as JSON, text, HTML and a timeline.

Start at ``schema``, the JSON form, which is public. A run collects its results in the classes of
``report``, and ``storage`` saves them. ``attempts`` saves a report for a command that ends without
one.

Every view is computed from the JSON, so it also works for the reports of earlier releases:
``render`` for the terminal, ``timeline`` for a trace, and ``html_report`` for the page, which the
other ``html_`` modules help to build.
"""
