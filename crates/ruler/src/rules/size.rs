//! Estimates the memory of a rule group before it is compiled.

use super::{Rule, RuleGroup};
use crate::memory::{pairs_bytes, text_bytes};

/// The evaluation task and the metrics of a group.
const GROUP_OVERHEAD_BYTES: usize = 8 << 10;
/// The fixed size of a compiled rule with its state, and of a parsed template with its prelude.
const ITEM_OVERHEAD_BYTES: usize = 2 << 10;
/// Copies of a rule's text: as stored, as compiled, and in an API response.
const RULE_COPIES: usize = 8;
/// Copies of a group's name and namespace, most of them in metric labels.
const NAME_COPIES: usize = 64;

impl RuleGroup {
    /// Returns the charge for the group in `namespace`, without its alerts and series.
    pub(crate) fn memory_bytes(&self, namespace: &str) -> usize {
        // Each rule gets a copy of the group's labels and policy, and its validation error quotes the group's name.
        let inherited = RULE_COPIES
            * (pairs_bytes(&self.labels) + self.policy.to_string().len() + self.name.len())
            + self.labels.values().map(|text| template_bytes(text)).sum::<usize>();
        let rule_bytes = |rule: &Rule| {
            let templates = rule.labels.values().chain(rule.annotations.values());
            // Each parsed template is named after its rule.
            let names = 1 + self.labels.len() + rule.labels.len() + rule.annotations.len();
            let text = text_bytes(&rule.alert) + text_bytes(&rule.record) + text_bytes(&rule.expr);
            ITEM_OVERHEAD_BYTES
                + inherited
                + RULE_COPIES * (text + pairs_bytes(&rule.labels) + pairs_bytes(&rule.annotations))
                + templates.map(|text| template_bytes(text)).sum::<usize>()
                + names * rule.alert.len()
        };
        GROUP_OVERHEAD_BYTES
            + NAME_COPIES * (namespace.len() + self.name.len())
            + RULE_COPIES * pairs_bytes(&self.labels)
            + self.policy.memory_bytes()
            + self.rules.iter().map(rule_bytes).sum::<usize>()
    }
}

/// Estimates the size of a template's syntax tree from the characters that can start a node.
fn template_bytes(text: &str) -> usize {
    let node_bytes = |byte: u8| match byte {
        b'{' | b'(' | b'|' => 256,
        _ if byte.is_ascii() && !byte.is_ascii_alphanumeric() => 32,
        _ => 0,
    };
    if text.contains("{{") { ITEM_OVERHEAD_BYTES + text.bytes().map(node_bytes).sum::<usize>() } else { 0 }
}
