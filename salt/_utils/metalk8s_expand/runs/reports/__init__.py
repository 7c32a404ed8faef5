"""The report of a run, as JSON, text, HTML and a trace.

A run collects its results in the classes of ``report``, and ``storage`` saves them as JSON.
``loader`` reads that JSON, of any release, back into typed values. ``render`` words them once, as a
document that the terminal prints, and that ``html_report`` puts on a page with two diagrams.
"""
