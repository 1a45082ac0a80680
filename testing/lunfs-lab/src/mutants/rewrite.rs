//! Edits source text without moving any line, so that a panic in the copy names the original line.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

/// Identifies a point. Zero marks an edit that belongs to no point.
pub type Id = u32;

/// Orders insertions at the same offset by the length of the text that they enclose.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum InsertionOrder {
    /// Closing text, innermost first.
    Close(usize, Reverse<usize>),
    /// A separate statement, before any opening text.
    Before(usize),
    /// Opening text, outermost first.
    Open(Reverse<usize>, usize),
}

struct Edit {
    replaced: Range<usize>,
    order: InsertionOrder,
    text: String,
    of: Id,
}

/// The edits of one file. If two wrap the same range, the earlier one is outermost.
#[derive(Default)]
pub struct Edits(Vec<Edit>);

/// The edited text, and the range of each insertion in it.
pub struct Rewritten {
    pub text: String,
    pub insertions: Vec<(Range<usize>, Id)>,
}

impl Edits {
    fn push(&mut self, replaced: Range<usize>, order: InsertionOrder, of: Id, text: String) {
        self.0.push(Edit { replaced, order, text, of });
    }

    /// Puts text around a range.
    pub fn wrap(&mut self, range: &Range<usize>, of: Id, open: String, close: impl Into<String>) {
        let (length, number) = (range.len(), self.0.len());
        self.push(
            range.start..range.start,
            InsertionOrder::Open(Reverse(length), number),
            of,
            open,
        );
        let order = InsertionOrder::Close(length, Reverse(number));
        self.push(range.end..range.end, order, of, close.into());
    }

    /// Inserts text before all wrappers that open at this offset.
    pub fn open(&mut self, at: usize, of: Id, text: impl Into<String>) {
        let order = InsertionOrder::Open(Reverse(usize::MAX), self.0.len());
        self.push(at..at, order, of, text.into());
    }

    /// Inserts text before all wrappers that close at this offset.
    pub fn close(&mut self, at: usize, of: Id, text: impl Into<String>) {
        self.push(at..at, InsertionOrder::Close(0, Reverse(self.0.len())), of, text.into());
    }

    /// Inserts a statement in front of another one.
    pub fn before(&mut self, at: usize, of: Id, text: impl Into<String>) {
        self.push(at..at, InsertionOrder::Before(self.0.len()), of, text.into());
    }

    /// Replaces the text between two expressions.
    pub fn replace(&mut self, range: Range<usize>, of: Id, text: impl Into<String>) {
        let order = InsertionOrder::Close(usize::MAX, Reverse(self.0.len()));
        self.push(range, order, of, text.into());
    }

    /// Applies the edits, keeping the line breaks of replaced text.
    pub fn apply(mut self, text: &str) -> Rewritten {
        self.0.sort_by_key(|edit| (edit.replaced.start, edit.order));
        let mut new = Rewritten { text: String::new(), insertions: Vec::new() };
        let mut done = 0;
        for Edit { replaced, text: inserted, of, .. } in self.0 {
            new.text.push_str(&text[done..replaced.start]);
            let start = new.text.len();
            new.text.push_str(&inserted);
            new.insertions.push((start..new.text.len(), of));
            let breaks = text[replaced.clone()].matches('\n').count();
            new.text.push_str(&"\n".repeat(breaks));
            done = replaced.end;
        }
        new.text.push_str(&text[done..]);
        new
    }
}

impl Rewritten {
    /// The points to blame for a compiler error at `spans`. In order of preference: the point whose
    /// insertion contains a span; a point that `moves` code, around a span or on its line; the
    /// innermost point around a span.
    pub fn blamed(&self, spans: &[Range<usize>], moves: impl Fn(Id) -> bool) -> Vec<Id> {
        let holds = |range: &Range<usize>, span: &Range<usize>| {
            range.start <= span.start && span.end <= range.end
        };
        let of_points = || self.insertions.iter().filter(|(_, id)| *id != 0);
        let named = spans.iter().find_map(|span| of_points().find(|(range, _)| holds(range, span)));
        if let Some((_, id)) = named {
            return vec![*id];
        }
        let mut extents = BTreeMap::<Id, Range<usize>>::new();
        for (range, id) in of_points() {
            let extent = extents.entry(*id).or_insert_with(|| range.clone());
            extent.end = extent.end.max(range.end);
        }
        let smallest = |span: &Range<usize>, of: &dyn Fn(Id) -> bool| {
            let around = extents.iter().filter(|(id, extent)| of(**id) && holds(extent, span));
            around.min_by_key(|(_, extent)| extent.len()).map(|(id, _)| *id)
        };
        let in_line = |span: &Range<usize>| {
            let start = self.text[..span.start].rfind('\n').unwrap_or(0);
            let end = self.text[span.end..].find('\n').map_or(self.text.len(), |n| span.end + n);
            let touches = move |extent: &Range<usize>| extent.start < end && extent.end > start;
            let movers = extents.iter().filter(move |(_, extent)| touches(extent));
            movers.map(|(id, _)| *id).filter(|id| moves(*id)).collect::<Vec<Id>>()
        };
        if let Some(id) = spans.iter().find_map(|span| smallest(span, &moves)) {
            return vec![id];
        }
        let movers: Vec<Id> = spans.iter().flat_map(in_line).collect();
        if !movers.is_empty() {
            return movers;
        }
        spans.iter().find_map(|span| smallest(span, &|_| true)).into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insertions_nest_and_preserve_line_numbers() {
        let text = "f(a\n+ b);";
        let mut edits = Edits::default();
        edits.before(0, 1, "early();");
        edits.wrap(&(0..9), 2, "if x {".into(), "}");
        edits.wrap(&(2..7), 3, "outer(".into(), ")");
        edits.wrap(&(2..3), 4, "inner(".into(), ")");
        edits.replace(3..6, 3, ",");
        let new = edits.apply(text);
        assert_eq!(new.text, "early();if x {f(outer(inner(a),\nb));}");
    }

    #[test]
    fn error_is_blamed_on_the_named_or_innermost_point() {
        let mut edits = Edits::default();
        edits.wrap(&(0..9), 1, "(".into(), ")");
        edits.wrap(&(2..5), 2, "<".into(), ">");
        let new = edits.apply("012345678");
        assert_eq!(new.text, "(01<234>5678)");
        let blamed = |spans: &[(usize, usize)]| {
            let spans: Vec<_> = spans.iter().map(|(start, end)| *start..*end).collect();
            (new.blamed(&spans, |_| false), new.blamed(&spans, |id| id == 1))
        };
        assert_eq!(blamed(&[(5, 6)]), (vec![2], vec![1]));
        assert_eq!(blamed(&[(9, 10)]), (vec![1], vec![1]));
        assert_eq!(blamed(&[(5, 6), (0, 1)]), (vec![1], vec![1]), "its insertion contains a span");
    }
}
