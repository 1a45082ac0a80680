//! The tests of the program, most of them on real mounts. They are one program, because linking
//! each takes seconds; those that need root still run in processes of their own.

mod busy;
mod commands;
mod deleted;
mod disks;
mod exported_images;
mod exports;
mod fence_and_tune;
mod files;
mod fullness;
mod guests;
mod hosts;
mod idmapped;
mod image_formats;
mod images;
mod images_of_users;
mod imports;
mod jobs;
mod logs;
mod mappings;
mod maps;
mod media;
mod mounts;
mod moved;
mod names;
mod options;
mod refusals;
mod released_interface;
mod released_schema;
mod released_volumes;
mod scripts;
mod sizes;
mod units;
mod waiting;
mod writers;
