"""Judge nodes by what any deployment leaves in the API, without needing their saltenv."""
