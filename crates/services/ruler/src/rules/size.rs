//! Estimates the memory of a rule group before it is compiled.

use skald_notifications::size::{pairs_bytes, text_bytes};

use super::{Pairs, Rule, RuleGroup};

/// The evaluation task and the metrics of a group.
const GROUP_OVERHEAD_BYTES: usize = 8 << 10;
/// The fixed size of a compiled rule with its state, and of a parsed template with its prelude.
const ITEM_OVERHEAD_BYTES: usize = 2 << 10;
/// Copies of a rule's text: as stored, as compiled, and in an API response.
const RULE_COPIES: usize = 8;
/// Copies of a group's name and namespace, most of them in metric labels.
const NAME_COPIES: usize = 64;
/// A template node with children: an action, a parenthesized pipeline or a command.
const BRANCH_NODE_BYTES: usize = 256;
const LEAF_NODE_BYTES: usize = 32;

impl RuleGroup {
    /// Returns the charge for the group in `namespace`, without its alerts and series.
    pub(crate) fn memory_bytes(&self, namespace: &str) -> usize {
        // Each rule gets a copy of the group's labels and policy, and its validation error quotes the group's name.
        let inherited_text = pairs_bytes(&self.labels) + self.policy.to_string().len() + self.name.len();
        let inherited = RULE_COPIES * inherited_text + templates_bytes(&self.labels);
        let rules: usize = self.rules.iter().map(|rule| inherited + self.rule_bytes(rule)).sum();

        let names = NAME_COPIES * (namespace.len() + self.name.len());
        let labels = RULE_COPIES * pairs_bytes(&self.labels);
        let owner =
            self.owner.as_ref().map_or(0, |owner| RULE_COPIES * (owner.name.len() + owner.identity.len()));
        GROUP_OVERHEAD_BYTES + owner + names + labels + self.policy.memory_bytes() + rules
    }

    fn rule_bytes(&self, rule: &Rule) -> usize {
        let fields = text_bytes(&rule.alert) + text_bytes(&rule.record) + text_bytes(&rule.expr);
        let text = fields + pairs_bytes(&rule.labels) + pairs_bytes(&rule.annotations);
        let templates = templates_bytes(&rule.labels) + templates_bytes(&rule.annotations);

        // Each parsed template is named after its rule.
        let name_copies = 1 + self.labels.len() + rule.labels.len() + rule.annotations.len();
        ITEM_OVERHEAD_BYTES + RULE_COPIES * text + templates + name_copies * rule.alert.len()
    }
}

fn templates_bytes(pairs: &Pairs) -> usize {
    pairs.values().map(|text| template_bytes(text)).sum()
}

/// Estimates the size of a template's syntax tree from the characters that can start a node.
fn template_bytes(text: &str) -> usize {
    if !text.contains("{{") {
        return 0;
    }
    ITEM_OVERHEAD_BYTES + text.bytes().map(node_bytes).sum::<usize>()
}

fn node_bytes(first_byte: u8) -> usize {
    match first_byte {
        b'{' | b'(' | b'|' => BRANCH_NODE_BYTES,
        _ if first_byte.is_ascii() && !first_byte.is_ascii_alphanumeric() => LEAF_NODE_BYTES,
        _ => 0,
    }
}
