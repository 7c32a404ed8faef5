"""Terminal output: text layout, grouping of similar messages, and prompts.

Start at ``text``. A renderer returns a document of its blocks, which is laid out only when it is
printed, and which ``markup`` can print as HTML. ``messages`` keeps the output for hundreds of nodes
short. ``terminal`` redraws lines and prompts, and ``salt_output`` controls Salt's own output.
"""
