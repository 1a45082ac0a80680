//! The hardware items of a VM in one deployment option, and their units.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};

use super::xml::{self, Node, attribute};
use crate::ITEMS_MAX;
use crate::value::{self, shown};

/// The fields of an element and its `vmw:Config` settings, by their names in lower case.
pub struct Item {
    fields: BTreeMap<String, String>,
    is_conditional: bool,
}

impl Item {
    pub fn new(node: Node) -> Self {
        let field = |child: Node| match attribute(child, "key") {
            "" => (child.tag_name().name().to_ascii_lowercase(), xml::text(child)),
            key => (key.to_ascii_lowercase(), attribute(child, "value").into()),
        };
        let fields = node.children().filter(Node::is_element).map(field).collect();
        Self { fields, is_conditional: !attribute(node, "configuration").is_empty() }
    }

    /// Empty if the field is missing.
    pub fn text(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", String::as_str)
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.fields.keys().map(String::as_str)
    }

    pub fn keyword(&self, name: &str) -> String {
        self.text(name).to_ascii_lowercase()
    }

    pub fn is_true(&self, name: &str) -> bool {
        value::boolean(self.text(name)) == Some(true)
    }

    /// The resource type of CIM.
    pub fn kind(&self) -> &str {
        self.text("resourcetype")
    }

    /// The first of the subtypes.
    pub fn model(&self) -> String {
        let chars = self.text("resourcesubtype").chars().take(64);
        chars.take_while(|c| !" ,".contains(*c)).map(|c| c.to_ascii_lowercase()).collect()
    }

    /// Some exporters give different devices one ID, so only deployment options override.
    fn overrides(&self, earlier: &Self) -> bool {
        (self.is_conditional || earlier.is_conditional)
            && self.text("instanceid") == earlier.text("instanceid")
            && !self.text("instanceid").is_empty()
            && (self.kind().is_empty() || self.kind() == earlier.kind())
    }
}

/// Whether an element belongs to the deployment option.
pub fn applies(node: Node, option: &str) -> bool {
    let options = attribute(node, "configuration");
    options.is_empty()
        || option.is_empty()
        || options.split_whitespace().any(|listed| listed == option)
}

pub fn read(section: Node, option: &str) -> Result<Vec<Item>> {
    let mut items: Vec<Item> = Vec::new();
    let names = ["Item", "StorageItem", "EthernetPortItem"];
    let nodes = section.children().filter(|node| names.iter().any(|name| xml::is(*node, name)));
    for (count, node) in nodes.enumerate() {
        ensure!(count < ITEMS_MAX, "the VM has more than {ITEMS_MAX} hardware items");
        let bound = attribute(node, "bound").to_ascii_lowercase();
        if applies(node, option) && bound != "min" && bound != "max" {
            let item = Item::new(node);
            match items.iter_mut().find(|earlier| item.overrides(earlier)) {
                Some(earlier) => earlier.fields.extend(item.fields),
                None => items.push(item),
            }
        }
    }
    Ok(items)
}

/// Converts an amount of units such as `byte * 2^20` or `MegaBytes`.
pub fn bytes(amount: &str, units: &str) -> Result<u64> {
    let product = || {
        let units = (amount.len() + units.len() <= 100).then(|| units.to_ascii_lowercase())?;
        let amount: u64 = amount.trim().parse().ok()?;
        units
            .replace(' ', "")
            .split('*')
            .try_fold(amount, |all, unit| all.checked_mul(factor(unit)?))
    };
    product().with_context(|| format!("invalid size {} in units {}", shown(amount), shown(units)))
}

fn factor(text: &str) -> Option<u64> {
    match text.trim_end_matches('s') {
        "" | "byte" => Some(1),
        "kilobyte" | "kb" | "kib" => Some(1 << 10),
        "megabyte" | "mb" | "mib" => Some(1 << 20),
        "gigabyte" | "gb" | "gib" => Some(1 << 30),
        "terabyte" | "tb" | "tib" => Some(1 << 40),
        _ => {
            let (base, exponent) = text.split_once('^').unwrap_or((text, "1"));
            base.parse::<u64>().ok()?.checked_pow(exponent.parse().ok()?)
        }
    }
}
