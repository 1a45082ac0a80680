//! XML within limits, addressed by local names in any letter case: dialects differ in both.

use anyhow::{Context as _, Result, ensure};
use lunfs_sys::text::printable;
use roxmltree::{Document, ParsingOptions};

use crate::{XML_ATTRIBUTES_MAX, XML_DEPTH_MAX, XML_NODES_MAX, value};

pub type Node<'a> = roxmltree::Node<'a, 'a>;

pub fn decode(bytes: &[u8]) -> Result<String> {
    if let Some(text) = value::unicode(bytes)? {
        return Ok(text);
    }
    let head = String::from_utf8_lossy(&bytes[..bytes.len().min(200)]);
    let label = || {
        let (declaration, _) = head.trim_start().strip_prefix("<?xml")?.split_once("?>")?;
        let (_, rest) = declaration.split_once("encoding")?;
        rest.split(['"', '\'']).nth(1)
    };
    value::decode(bytes, label().unwrap_or_default().as_bytes())
}

pub fn parse(text: &str) -> Result<Document<'_>> {
    ensure!(
        !text.contains('\0'),
        "it is not text, or in UTF-16 without a mark; convert it to UTF-8"
    );
    check_nesting(text)?;
    let options = ParsingOptions { nodes_limit: XML_NODES_MAX, ..ParsingOptions::default() };
    Document::parse_with_options(text.trim_start(), options)
        .map_err(|error| anyhow::anyhow!("invalid XML: {}", printable(&error.to_string())))
}

/// The parser recurses for each level, and compares attributes and namespaces in pairs.
fn check_nesting(mut text: &str) -> Result<()> {
    const TRUNCATED: &str = "invalid XML: the file is truncated";
    let mut open = Vec::new();
    while let Some((_, rest)) = text.split_once('<') {
        let marks = [("!--", "-->"), ("![CDATA[", "]]>"), ("?", "?>"), ("/", ">")];
        if let Some((start, end)) = marks.iter().find(|(start, _)| rest.starts_with(start)) {
            let (_, after) = rest[start.len()..].split_once(end).context(TRUNCATED)?;
            open.pop_if(|_| *start == "/");
            text = after;
            continue;
        }
        ensure!(!rest.starts_with('!'), "the XML has a DTD; remove it");
        let (attributes, after) = skip_tag(rest).context(TRUNCATED)?;
        open.push(attributes);
        ensure!(open.len() <= XML_DEPTH_MAX, "the XML has more than {XML_DEPTH_MAX} levels");
        ensure!(
            open.iter().sum::<usize>() <= XML_ATTRIBUTES_MAX,
            "nested XML elements have more than {XML_ATTRIBUTES_MAX} attributes"
        );
        open.pop_if(|_| rest[..rest.len() - after.len()].ends_with("/>"));
        text = after;
    }
    Ok(())
}

/// Returns the number of a tag's attributes, and the text after the tag.
fn skip_tag(mut text: &str) -> Option<(usize, &str)> {
    let mut attributes = 0;
    loop {
        let (mark, rest) = text[text.find(['>', '"', '\''])?..].split_at(1);
        if mark == ">" {
            return Some((attributes, rest));
        }
        (_, text) = rest.split_once(mark)?;
        attributes += 1;
    }
}

/// OVF 0.9 writes `<Section xsi:type="ovf:DiskSection_Type">` for `<DiskSection>`.
pub fn is(node: Node, name: &str) -> bool {
    let own = match node.tag_name().name() {
        "Section" | "Content" => attribute(node, "type").rsplit(':').next().unwrap_or_default(),
        tag => tag,
    };
    own.trim_end_matches("_Type").eq_ignore_ascii_case(name)
}

pub fn children<'a>(node: Node<'a>, name: &str) -> impl Iterator<Item = Node<'a>> {
    node.children().filter(move |child| is(*child, name))
}

/// All elements at a path such as `DiskSection/Disk`.
pub fn all<'a>(node: Node<'a>, path: &str) -> Vec<Node<'a>> {
    let step =
        |nodes: Vec<_>, name| nodes.into_iter().flat_map(|parent| children(parent, name)).collect();
    path.split('/').fold(vec![node], step)
}

/// Empty if the attribute is missing.
pub fn attribute<'a>(node: Node<'a>, name: &str) -> &'a str {
    node.attributes()
        .find(|found| found.name().eq_ignore_ascii_case(name))
        .map_or("", |found| found.value())
}

pub fn attribute_at<'a>(node: Node<'a>, path: &str, name: &str) -> &'a str {
    all(node, path).first().map_or("", |first| attribute(*first, name))
}

pub fn text(node: Node) -> String {
    let parts = node.children().filter(Node::is_text).filter_map(|child| child.text());
    parts.collect::<String>().trim().into()
}

pub fn text_at(node: Node, path: &str) -> String {
    all(node, path).first().map(|first| text(*first)).unwrap_or_default()
}
