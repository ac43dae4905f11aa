# The image's configuration file, intentionally empty. Mount your own file (Skald's or Loki's) over it, or set SKALD_*
# environment variables. The image sets SKALD_DEFAULT_* variables so that the server listens on all interfaces and
# stores its data in /var/lib/skald. Your file overrides them.
