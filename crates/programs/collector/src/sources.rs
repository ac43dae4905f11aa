//! Sources other than files: the push API, syslog, GELF, the systemd journal, Docker, Kubernetes events and
//! standard input. Each sends its lines to the [`Outbox`](skald_scraper::Outbox) of its job.

pub(crate) mod docker;
pub(crate) mod gelf;
pub(crate) mod journal;
pub(crate) mod kubernetes_events;
pub(crate) mod push;
pub(crate) mod stdin;
pub(crate) mod syslog;
