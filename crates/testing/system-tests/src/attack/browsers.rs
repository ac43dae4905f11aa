//! Browser-based attacks: DNS rebinding and cross-site request forgery (CSRF).

use anyhow::{Result, bail};

use super::Attack;
use super::target::{Target, expect_rejection};

pub(super) const ATTACKS: &[Attack] = &[
    Attack { name: "browser-rebinding", config: "", run: dns_rebinding },
    Attack { name: "browser-cross-site", config: "", run: cross_site },
];

/// Reads through an attacker-controlled host name that resolves to this machine.
fn dns_rebinding(target: &Target) -> Result<()> {
    for path in ["/loki/api/v1/labels", "/config", "/ready"] {
        let response = target
            .send_raw(&format!("GET {path} HTTP/1.1\nHost: evil.example:3100\nX-Scope-OrgID: bystander"))?;
        expect_rejection(&response, "server.http_allowed_hosts")?;
    }
    Ok(())
}

/// Sends state-changing requests and opens a tail WebSocket from a foreign origin.
fn cross_site(target: &Target) -> Result<()> {
    let headers =
        "Host: localhost:3100\nX-Scope-OrgID: bystander\nOrigin: https://evil.example\nContent-Length: 0";
    for path in [
        "/loki/api/v1/delete?query=%7Bapp%3D%22work%22%7D&start=0",
        "/flush",
        "/ingester/shutdown",
        "/log_level?log_level=debug",
    ] {
        let response = target.send_raw(&format!("POST {path} HTTP/1.1\n{headers}"))?;
        expect_rejection(&response, "server.http_allowed_origins")?;
    }
    let upgrade =
        "Upgrade: websocket\nSec-WebSocket-Version: 13\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
    let tail = format!("GET /loki/api/v1/tail?query=%7Bapp%3D%22work%22%7D HTTP/1.1\n{headers}\n{upgrade}");
    expect_rejection(&target.send_raw(&tail)?, "server.http_allowed_origins")?;
    // Image loads are not subject to CORS, so they carry no `Origin` header.
    for path in ["/ingester/shutdown", "/flush"] {
        let image = format!(
            "GET {path} HTTP/1.1\nHost: localhost:3100\nSec-Fetch-Site: cross-site\nSec-Fetch-Dest: image"
        );
        expect_rejection(&target.send_raw(&image)?, "is not allowed from browsers")?;
    }
    match target.send_raw("GET /flush HTTP/1.1\nHost: localhost:3100")?.status {
        204 => Ok(()),
        status => bail!("flush from a non-browser client returned status {status}"),
    }
}
