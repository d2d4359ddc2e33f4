"""Instances as files: backups, their import, and the notes that `admin recover` reads."""
