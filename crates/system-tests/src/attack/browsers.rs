//! Requests that a web page elsewhere makes through somebody's browser.

use anyhow::{Result, bail};

use super::Attack;
use super::target::{Target, expect_refusal};

/// The attacks of this module.
pub(super) const ATTACKS: &[Attack] = &[
    Attack { name: "browser-rebinding", config: "", run: rebinding },
    Attack { name: "browser-cross-site", config: "", run: cross_site },
];

/// Reads logs through a name of the attacker that points to this machine.
fn rebinding(target: &Target) -> Result<()> {
    for path in ["/loki/api/v1/labels", "/config", "/ready"] {
        let answer = target
            .send(&format!("GET {path} HTTP/1.1\nHost: evil.example:3100\nX-Scope-OrgID: bystander"))?;
        expect_refusal(&answer, "server.http_allowed_hosts")?;
    }
    Ok(())
}

/// Changes things, and follows a tail, from a page of another origin.
fn cross_site(target: &Target) -> Result<()> {
    let headers =
        "Host: localhost:3100\nX-Scope-OrgID: bystander\nOrigin: https://evil.example\nContent-Length: 0";
    for path in [
        "/loki/api/v1/delete?query=%7Bapp%3D%22work%22%7D&start=0",
        "/flush",
        "/ingester/shutdown",
        "/log_level?log_level=debug",
    ] {
        expect_refusal(
            &target.send(&format!("POST {path} HTTP/1.1\n{headers}"))?,
            "server.http_allowed_origins",
        )?;
    }
    let socket = "Upgrade: websocket\nSec-WebSocket-Version: 13\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
    let tail = format!("GET /loki/api/v1/tail?query=%7Bapp%3D%22work%22%7D HTTP/1.1\n{headers}\n{socket}");
    expect_refusal(&target.send(&tail)?, "server.http_allowed_origins")?;
    // An image needs no permission, so it has no origin.
    for path in ["/ingester/shutdown", "/flush"] {
        let image = format!(
            "GET {path} HTTP/1.1\nHost: localhost:3100\nSec-Fetch-Site: cross-site\nSec-Fetch-Dest: image"
        );
        expect_refusal(&target.send(&image)?, "browsers may not use it")?;
    }
    match target.send("GET /flush HTTP/1.1\nHost: localhost:3100")?.status {
        204 => Ok(()),
        status => bail!("a plain client that flushes gets status {status}"),
    }
}
