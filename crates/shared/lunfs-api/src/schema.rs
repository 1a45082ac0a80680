//! The description of JSON keys, as `lunfs schema` prints it.

/// A key of a JSON object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    /// `a.b` is the key b in the object a, and `a[]` each element of the array a.
    pub path: String,
    /// `string`, `integer`, `boolean`, `array`, `object` or `any`.
    pub kind: &'static str,
    /// Of an integer; otherwise empty.
    pub unit: &'static str,
    /// The key may be absent.
    pub is_optional: bool,
    /// Its value may be null.
    pub is_nullable: bool,
    /// A phrase for people.
    pub meaning: String,
}

/// What the declaration of a record says about a field.
#[doc(hidden)]
pub struct Notes {
    pub name: &'static str,
    pub doc: &'static str,
    pub unit: &'static str,
    pub each: &'static str,
}

impl Key {
    pub(crate) fn of<T: Shape>(notes: &Notes) -> Key {
        Key {
            path: notes.name.into(),
            kind: T::KIND,
            // That of an array belongs to its elements.
            unit: if T::KIND == "array" { "" } else { notes.unit },
            is_optional: false,
            is_nullable: T::IS_NULLABLE,
            meaning: phrase(notes.doc),
        }
    }

    /// The same key in the object at `path`.
    pub fn within(self, path: &str) -> Key {
        Key { path: format!("{path}.{}", self.path), ..self }
    }

    pub(crate) fn is_outermost(&self) -> bool {
        !self.path.contains(['.', '['])
    }
}

/// Removes the final full stop of a sentence, and its capital unless that begins an acronym.
fn phrase(doc: &str) -> String {
    let mut text = doc.trim().trim_end_matches('.').to_owned();
    let is_acronym = text.chars().nth(1).is_some_and(char::is_uppercase);
    if let Some(first) = text.get_mut(..1).filter(|_| !is_acronym) {
        first.make_ascii_lowercase();
    }
    text
}

/// The type of a value in JSON.
pub trait Shape {
    /// See [`Key::kind`].
    const KIND: &str;
    /// See [`Key::is_nullable`].
    const IS_NULLABLE: bool = false;

    /// The keys within a value at `path`.
    #[doc(hidden)]
    fn contents(_path: &str, _notes: &Notes) -> Vec<Key> {
        Vec::new()
    }
}

impl Shape for String {
    const KIND: &str = "string";
}

impl Shape for serde_json::Value {
    const KIND: &str = "any";
}

impl Shape for bool {
    const KIND: &str = "boolean";
}

impl Shape for i32 {
    const KIND: &str = "integer";
}

impl Shape for u32 {
    const KIND: &str = "integer";
}

impl Shape for u64 {
    const KIND: &str = "integer";
}

impl Shape for usize {
    const KIND: &str = "integer";
}

impl<T: Shape> Shape for Option<T> {
    const KIND: &str = T::KIND;
    const IS_NULLABLE: bool = true;

    fn contents(path: &str, notes: &Notes) -> Vec<Key> {
        T::contents(path, notes)
    }
}

impl<T: Shape> Shape for Vec<T> {
    const KIND: &str = "array";

    fn contents(path: &str, notes: &Notes) -> Vec<Key> {
        let path = format!("{path}[]");
        match T::KIND {
            "object" => T::contents(&path, notes),
            _ => vec![Key { path, meaning: notes.each.into(), ..Key::of::<T>(notes) }],
        }
    }
}

impl<T: Shape, const N: usize> Shape for [T; N] {
    const KIND: &str = "array";

    fn contents(path: &str, notes: &Notes) -> Vec<Key> {
        Vec::<T>::contents(path, notes)
    }
}
