//! The backups that this machine is expected to make.

use lunfs_api::backup::{FILE, Monitored};

/// All of them. A file that cannot be read stands for one that has failed.
pub fn monitored() -> Vec<Monitored> {
    let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(FILE)?)?);
    match read() {
        Err(_) if !std::fs::exists(FILE).unwrap_or(false) => Vec::new(),
        all => all.unwrap_or_else(|why| {
            vec![Monitored {
                name: FILE.into(),
                error: Some(why.to_string()),
                ..Monitored::default()
            }]
        }),
    }
}
