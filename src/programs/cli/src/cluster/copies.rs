//! Shows the progress of the replicas that are being copied.

use serde_json::{Value, json};

use kvorum_command::output::{self, Text};
use kvorum_protocol::v1::{GetPlacementReply, ShardCopy};

pub fn of_shard(placement: &GetPlacementReply, shard: u64) -> Vec<&ShardCopy> {
    placement
        .copies
        .iter()
        .filter(|copy| copy.shard == shard)
        .collect()
}

pub fn text(copy: &ShardCopy) -> String {
    let mut text = format!("copy to node {}: {}", copy.to_node, copy.phase);
    let scaled_bytes = copy.copied_bytes.saturating_mul(100);
    if let Some(percent) = scaled_bytes.checked_div(copy.total_bytes) {
        text += &format!(", {percent} % of {}", output::mebibytes(copy.total_bytes));
    }
    if let Some(ms) = copy.remaining_ms {
        text += &format!(
            ", {} left",
            output::duration(ms.div_ceil(1000).saturating_mul(1000))
        );
    }
    text
}

/// Returns an indented line for each copy.
pub fn lines<'c>(copies: impl IntoIterator<Item = &'c ShardCopy>) -> Text {
    copies
        .into_iter()
        .map(|copy| format!("  shard {}: {}", copy.shard, text(copy)))
        .collect()
}

pub fn to_json(copy: &ShardCopy) -> Value {
    json!({
        "shard": copy.shard, "from_node": copy.from_node, "to_node": copy.to_node, "phase": copy.phase,
        "copied_bytes": copy.copied_bytes, "total_bytes": copy.total_bytes, "remaining_ms": copy.remaining_ms,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_figures_are_shown() {
        let copy = ShardCopy {
            to_node: 4,
            phase: "sending".into(),
            ..ShardCopy::default()
        };
        assert_eq!(text(&copy), "copy to node 4: sending");
        let copy = ShardCopy {
            copied_bytes: 1 << 30,
            total_bytes: 4 << 30,
            remaining_ms: Some(61_200),
            ..copy
        };
        assert_eq!(
            text(&copy),
            "copy to node 4: sending, 25 % of 4096 MiB, 1m 2s left"
        );
    }
}
