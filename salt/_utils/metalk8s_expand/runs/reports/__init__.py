"""The report of a run that added or removed nodes, as JSON, text, HTML and a timeline."""
