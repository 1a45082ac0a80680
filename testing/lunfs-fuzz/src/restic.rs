//! The parsers of a backup repository. Most of their input is authenticated, but key files and
//! listings are not.

use lunfs_restic::backend::s3;
use lunfs_restic::format::{
    Config, IndexFile, Lock, Snapshot, Tree, compressed_document, document, expanded,
};
use lunfs_restic::key::{Key, KeyFile};

const ID: &str = "4bba301e00000000000000000000000000000000000000000000000000000fff";

/// Parses an input as each kind of file. An index that is accepted can be written and read again.
pub fn files(input: &[u8]) {
    if let Ok(index) = document::<IndexFile>(input) {
        let json = serde_json::to_vec(&index).expect("it is JSON");
        let again: IndexFile =
            document(&compressed_document(&json).expect("zstd")).expect("it is valid");
        assert_eq!(serde_json::to_vec(&again).expect("it is JSON"), json);
    }
    drop((
        document::<Snapshot>(input),
        document::<Lock>(input),
        document::<Config>(input),
        document::<Tree>(input),
    ));
    assert!(expanded(input.get(1..).unwrap_or_default(), 99).unwrap_or_default().len() <= 99);
}

/// Parses what anybody with access to the storage can write. None of it passes for sealed.
pub fn unauthenticated(input: &[u8]) {
    drop(serde_json::from_slice::<KeyFile>(input).map(|file| file.effort()));
    drop(s3::page(input));
    assert_eq!(Key::from_bytes(&[7; 64]).open(input), None);
}

/// One of each kind, plain and compressed.
pub fn seeds() -> Vec<Vec<u8>> {
    let plain = [
        r#"{"packs":[{"id":"@","blobs":[{"id":"@","type":"data","offset":0,"length":40}]}]}"#,
        r#"{"time":"2026-01-01T00:00:00Z","tree":"@","paths":["/a"],"exclusive":false}"#,
        r#"{"nodes":[{"name":"a","type":"file","size":8,"content":["@"]}]}"#,
        r#"{"created":"","kdf":"scrypt","N":32768,"r":8,"p":1,"salt":"AA==","data":"AA=="}"#,
        "<ListBucketResult><Contents><Key>a/@</Key><Size>1</Size></Contents></ListBucketResult>",
    ];
    let both = |text: &str| {
        let bytes = text.replace('@', ID).into_bytes();
        [compressed_document(&bytes).expect("zstd"), bytes]
    };
    plain.into_iter().flat_map(both).collect()
}
