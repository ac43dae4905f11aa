#!/bin/sh
# Starts Trino and registers the default tenant's table as delta.skald.logs.

register() {
    # The table is created by the first flush.
    curl -fsS -X POST http://query-frontend:3100/flush &&
        trino --execute "CREATE SCHEMA IF NOT EXISTS delta.skald" &&
        trino --execute "CALL delta.system.register_table('skald', 'logs', 's3://skald/fake')"
}

(
    until trino --execute "SELECT 1 FROM delta.skald.logs LIMIT 0" 2>/dev/null || register; do sleep 5; done
    touch /tmp/registered
) &
exec /usr/lib/trino/bin/run-trino
