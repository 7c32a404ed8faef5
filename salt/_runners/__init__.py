"""Salt runner modules. This file lets an editable install find the directory."""
