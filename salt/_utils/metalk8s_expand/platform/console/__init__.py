"""Terminal output: text layout, grouping of similar messages, and prompts."""
