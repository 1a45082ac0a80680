//! `lunfs check --repair`.

mod bitmaps;
mod cases;
mod crashes;
mod harm;
mod head;
mod journals;
mod outdated;
mod sample;
mod shared;
mod view;
mod wipes;
