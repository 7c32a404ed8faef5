"""The code behind the states that run on the host being deployed."""
