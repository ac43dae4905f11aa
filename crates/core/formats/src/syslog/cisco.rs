//! The headers of Cisco's devices, which follow no RFC. What they share is the *message code* before the text.
//!
//! ```text
//! IOS     100: router: *Oct 11 22:14:15.123 UTC: %SYS-5-CONFIG_I: text
//! IOS XR  100: RP/0/CPU0:Oct 11 22:14:15.123 UTC: ifmgr[12]: %PKT_INFRA-LINK-3-UPDOWN : text
//! NX-OS   switch: 2024 Oct 11 22:14:15 UTC: %ETHPORT-5-IF_UP: text
//! ASA     Oct 11 2024 22:14:15 firewall : %ASA-4-106023: text
//! ```
//!
//! Each field before the code is optional.

use std::net::IpAddr;

use super::message::{time_len, without_year};

/// The message code must start within this many bytes.
const MAX_HEADER_BYTES: usize = 128;

/// The parts of a message. Absent ones are empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DeviceMessage<'a> {
    /// Without its zone.
    pub(super) time: &'a str,
    /// The abbreviation of the time's zone.
    pub(super) zone: &'a str,
    pub(super) hostname: &'a str,
    /// `FACILITY-SEVERITY-MNEMONIC`.
    pub(super) code: &'a str,
    /// Starts with the code, by which people search.
    pub(super) text: &'a str,
}

impl<'a> DeviceMessage<'a> {
    /// Parses what follows the priority. Returns `None` for any other header.
    pub(super) fn parse(input: &'a str) -> Option<Self> {
        let start = input
            .as_bytes()
            .windows(2)
            .take(MAX_HEADER_BYTES)
            .position(|pair| pair[0] == b'%' && pair[1] != b'$')?;
        let (header, text) = input.split_at(start);
        let (code, _) = text[1..].split_once(':')?;
        if !is_code(code.trim_end()) {
            return None;
        }

        let mut message = Self { code: code.trim_end(), text, ..Self::default() };
        // NX-OS names its virtual device last, as `%$ VDC-1 %$`.
        let header = header.split_once("%$").map_or(header, |(before, _)| before);
        for field in header.split(": ") {
            // IOS XR puts its card before the time, and its process after it.
            if let Some((_, time)) = field.split_once(':').filter(|(card, _)| is_card(card)) {
                message.add_field(time.trim_end())?;
                break;
            }
            message.add_field(field.trim_matches([' ', ':']))?;
        }
        Some(message)
    }

    fn add_field(&mut self, field: &'a str) -> Option<()> {
        // `*` and `.` mark a clock that is not synchronized.
        let field = without_year(field.trim_start_matches(['*', '.']));

        let (time, rest) = field.split_at(time_len(field).unwrap_or(0));
        if self.time.is_empty() {
            self.time = time;
        }

        for word in rest.split_whitespace() {
            let is_zone = word.len() <= 4 && word.bytes().all(|byte| byte.is_ascii_uppercase());
            let is_counter_or_uptime = word.bytes().all(|byte| b"0123456789:.wdh".contains(&byte))
                && word.starts_with(|c: char| c.is_ascii_digit())
                && word.parse::<IpAddr>().is_err();

            if is_zone && !time.is_empty() {
                // The time of a relay precedes that of the device.
                if self.time == time {
                    self.zone = word;
                }
            } else if is_counter_or_uptime {
                // Neither identifies the sender.
            } else if self.hostname.is_empty() && !word.contains('[') {
                self.hostname = word;
            } else {
                return None;
            }
        }
        Some(())
    }
}

fn is_card(name: &str) -> bool {
    name.contains("/CPU") && !name.contains(' ')
}

fn is_code(code: &str) -> bool {
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    let has_severity = code.split('-').skip(1).any(|part| matches!(part.as_bytes(), [b'0'..=b'7']));
    has_severity && code.bytes().all(is_name_byte)
}
