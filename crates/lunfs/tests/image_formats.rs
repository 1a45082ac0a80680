//! Unusual valid images and similar invalid ones: each is imported exactly or refused.

use std::fs;

use lunfs_harness::images::{import, read, refused, setup, shell};
use lunfs_harness::{json, run_ok};
use lunfs_needs::test_needs;

#[test_needs(fuse, python, packers, qemu)]
fn unusual_valid_images_are_imported() {
    let (fixture, _a) = setup("formats-rare");
    let raw = read(&fixture, "image.raw");
    for (what, script) in [
        (
            // The file ends within the last sector of the last cluster.
            "qcow2 of the compress filter",
            "qemu-img create -q -f qcow2 c 8M
             qemu-img convert -n --image-opts driver=raw,file.filename=image.raw \
             --target-image-opts driver=compress,file.driver=qcow2,file.file.filename=c
             mv c i",
        ),
        (
            // QEMU before 2012 wrote no end-of-extensions marker before the name.
            "qcow2 of version 2 with the name of its backing file at byte 72",
            "qemu-img create -q -u -f qcow2 -o compat=0.10 -b image.raw -F raw i 8M
             python3 - <<'END'\nimport struct\n\
             b = bytearray(open('i', 'rb').read())\n\
             b[72:200] = bytes(128)\nb[72:81] = b'image.raw'\n\
             b[8:20] = struct.pack('>QI', 72, 9)\nopen('i', 'wb').write(b)\nEND",
        ),
        (
            "xz with padding between its streams",
            "(head -c 3M image.raw | xz -0; head -c 8 /dev/zero; tail -c 5M image.raw | xz -0) > i",
        ),
        ("an archive in an archive", "tar cf in.ova image.raw; tar cf i -b 1 in.ova"),
        ("a padded archive in an archive", "tar cf in.ova -b 200 image.raw; tar cf i in.ova"),
        (
            "fixed VHD in front of padding",
            "qemu-img convert -O vpc -o subformat=fixed,force_size=on image.raw i
             truncate -s +512 i",
        ),
        (
            "fixed VHD on a device with larger extents",
            "qemu-img convert -O vpc -o subformat=fixed,force_size=on image.raw i
             truncate -s 12M i",
        ),
        (
            "names in an encoding of Windows",
            "qemu-img convert -O vmdk -o subformat=monolithicFlat image.raw c.vmdk
             mv c-flat.vmdk $(printf 'B\\303\\274ro-flat.vmdk')
             LC_ALL=C sed 's/c-flat/B\\xfcro-flat/; 1a encoding=\"windows-1252\"' c.vmdk > i",
        ),
        ("vhd by its usual name", "qemu-img convert -O vpc -o force_size=on image.raw i"),
    ] {
        shell(&fixture, &format!("rm -f i; {script}"));
        let more: &[&str] = match what {
            _ if what.starts_with("vhd") => &["--from-format", "vhd"],
            _ if what.contains("backing file") => &["--from-format", "qcow2"],
            _ if script.contains("-flat.vmdk") => &["--from-format", "vmdk"],
            _ => &[],
        };
        assert!(import(&fixture, "i", more).expect(what) == raw, "{what}");
    }
    assert!(
        refused(&fixture, "i", &["--from-format", "ova"]).contains("Known formats: raw, qcow2")
    );
}

/// Regression: each was imported with missing or foreign data.
#[test_needs(fuse, python, packers, qemu)]
fn parts_and_damaged_images_are_refused() {
    let (fixture, _a) = setup("formats-parts");
    let partitioned = "python3 - <<'END'\nimport struct\n\
                       b = bytearray(8 << 20)\nb[446 + 4] = 0x83\n\
                       b[454:462] = struct.pack('<II', 2048, 14336)\nb[510:512] = b'\\x55\\xaa'\n\
                       open('whole', 'wb').write(b)\nEND\n";
    for (image, script, cause) in [
        (
            "i.qcow2",
            "head -c 5M whole > base; qemu-img create -q -f qcow2 -b base -F raw i.qcow2 8M",
            "its last partition ends",
        ),
        ("xaa", "split -b 3M image.raw", "one part of a split image"),
        ("xac", "split -b 3M image.raw", "one part of a split image"),
        ("d.img.00", "split -d -b 3M image.raw d.img.", "one part of a split image"),
        ("d.img.aaa", "split -a 3 -b 3M image.raw d.img.", "one part of a split image"),
        ("xaaa", "split -a 3 -b 3M image.raw", "one part of a split image"),
        ("part000", "split -d -a 3 -b 3M image.raw part", "one part of a split image"),
        ("raw_00", "split -d -b 3M image.raw raw_", "one part of a split image"),
        (
            "d-00.img",
            "split -d -b 3M --additional-suffix=.img image.raw d-",
            "one part of a split image",
        ),
        (
            "d-f001.vmdk",
            "split --numeric-suffixes=1 -a 3 -b 3M --additional-suffix=.vmdk image.raw d-f",
            "one part of a split image",
        ),
        (
            // As OVF numbers the chunks of a file.
            "d.raw.000000000",
            "split -d -a 9 -b 3M image.raw d.raw.",
            "one part of a split image",
        ),
        (
            "i",
            "split -d -a 9 -b 3M image.raw d.raw.; tar cf i d.raw.*",
            "one part of a split image",
        ),
        (
            "d.raw.001.gz",
            "split -d -a 3 -b 3M image.raw d.raw.; gzip d.raw.*",
            "one part of a split image",
        ),
        (
            "i",
            "mkdir Ref:10; split -d -a 8 -b 1M image.raw Ref:10/; rm Ref:10/00000002
             echo '<value/>' > ova.xml; tar cf i ova.xml Ref:10",
            "XenServer export",
        ),
        ("i.raw.part", "cp image.raw i.raw.part", "an unfinished download"),
        (
            "i.qcow2",
            "qemu-img convert -O qcow2 image.raw i.qcow2
             dd if=/dev/zero of=i.qcow2 bs=4k count=1 conv=notrunc status=none
             truncate -s %4k i.qcow2",
            "its header is missing",
        ),
        ("i", "truncate -s 8M s; mkswap s; head -c 5M s > i", "its swap space ends"),
        ("i", "xz -0 --format=lzma -c image.raw > i; truncate -s %512 i", "packed with lzma"),
        (
            "i",
            "qemu-img convert -O vpc -o subformat=fixed,force_size=on image.raw i; echo more >> i",
            "other data after its end",
        ),
        (
            "i.vmdk",
            "qemu-img convert -O vmdk -o subformat=monolithicFlat image.raw c.vmdk
             LC_ALL=C sed 's/c-flat/\\x83\\x65/; 1a encoding=\"Shift_JIS\"' c.vmdk > i.vmdk",
            "in the encoding Shift_JIS",
        ),
        ("d.img.0", "split -d -a 1 -b 3M image.raw d.img.", "one part of a split image"),
        (
            "i",
            "split -d -a 3 -b 3M whole disk.img.; tar cf i disk.img.*",
            "one part of a split image",
        ),
        (
            // Regression: the inner archive was not read up to the checksum.
            "i",
            "tar cf in.ova image.raw; zip -q -0 z in.ova
             python3 - <<'END'\nb = bytearray(open('z.zip', 'rb').read())\n\
             b[3 << 20] ^= 1\nopen('i', 'wb').write(b)\nEND",
            "truncated or damaged",
        ),
        (
            // QEMU trusts the header, which would shift all later extents.
            "s.vmdk",
            "qemu-img create -q -f vmdk -o subformat=twoGbMaxExtentSparse one.vmdk 4M
             qemu-img create -q -f vmdk -o subformat=twoGbMaxExtentSparse two.vmdk 5M
             one='SPARSE \"one-s001.vmdk\"'; two='SPARSE \"two-s001.vmdk\"'
             sed \"s/8192 SPARSE .*/8192 $two\\nRW 8192 $one/\" one.vmdk > s.vmdk",
            "longer than its descriptor says",
        ),
        ("in.zip", "echo a > notes; zip -q in notes", "--from-member"),
        ("i", "(gzip -c image.raw; echo more) > i", "Unpack it manually"),
    ] {
        let begin = "rm -rf in; mkdir in; cd in; ln ../image.raw";
        shell(&fixture, &format!("{begin}; {partitioned}{script}"));
        let message = refused(&fixture, &format!("in/{image}"), &[]);
        assert!(message.contains(cause), "{script}: {message}");
    }
    let taken = import(&fixture, "in/whole", &[]).expect("it is whole");
    assert!(taken == read(&fixture, "in/whole"));
}

/// Complete disks are numbered too, and a data disk need not have partitions.
#[test_needs(fuse, qemu)]
fn numbered_data_disks_are_imported() {
    let (fixture, _a) = setup("formats-data");
    shell(
        &fixture,
        "cp image.raw vm-100-disk-0.raw; cp image.raw vm-100-disk-1.raw
         truncate -s 8M new-00.img new-01.img
         truncate -s 8M vm-01.img; mke2fs -q vm-01.img; cp image.raw vm-02.img
         cp vm-01.img disk.01; cp image.raw disk.02
         cp image.raw copy-2026-12-01.img; cp image.raw copy-2026-12-02.img",
    );
    for disk in [
        "vm-100-disk-0.raw",
        "new-00.img",
        "vm-02.img",
        "disk.01",
        "disk.02",
        "copy-2026-12-01.img",
    ] {
        assert!(import(&fixture, disk, &[]).expect(disk) == read(&fixture, disk), "{disk}");
    }
}

/// Matches QEMU, which resolves the name relative to the symlink.
#[test_needs(fuse, qemu)]
fn backing_file_is_resolved_relative_to_the_symlink() {
    let (fixture, _a) = setup("formats-linked");
    shell(
        &fixture,
        "mkdir A B; cp image.raw A/base.raw; truncate -s 8M B/base.raw
         (cd B; qemu-img create -q -f qcow2 -b base.raw -F raw store.qcow2)
         ln -s ../B/store.qcow2 A/over.qcow2",
    );
    assert!(import(&fixture, "A/over.qcow2", &[]).expect("a disk") == read(&fixture, "image.raw"));
    assert!(
        import(&fixture, "B/store.qcow2", &[]).expect("a disk") == read(&fixture, "B/base.raw")
    );
    // Fall back to the target's directory, which earlier versions used.
    fs::remove_file(fixture.0.join("A/base.raw")).expect("exists");
    assert!(import(&fixture, "A/over.qcow2", &[]).expect("a disk") == read(&fixture, "B/base.raw"));
}

#[test_needs(fuse, qemu)]
fn non_raw_file_is_not_converted() {
    let (fixture, _a) = setup("formats-adopt");
    shell(
        &fixture,
        "qemu-img convert -O vpc -o subformat=fixed,force_size=on image.raw a/fixed.vhd
         tar cf a/disk.tar image.raw; cp image.raw a/disk.raw",
    );
    for (file, what) in [("a/fixed.vhd", "a VHD image"), ("a/disk.tar", "a tar archive")] {
        let message = fixture.refused(&["disk", "convert", file]);
        assert!(message.contains(what) && message.contains("nothing was done"), "{message}");
    }
    run_ok(&fixture, &["disk", "convert", "a/disk.raw"]);
    run_ok(&fixture, &["disk", "convert", "a/disk.tar", "--format", "raw"]);
}

/// Regression: the commands printed an internal escape sequence.
#[test_needs(fuse, qemu)]
fn disk_commands_preserve_non_utf8_names() {
    let (fixture, _a) = setup("formats-names");
    let script = "$lunfs disk create a/$(printf 'caf\\351') --size 1M > made
                  $lunfs disk serial a/$(printf 'caf\\351') --json > serial
                  $lunfs disk delete a/$(printf 'caf\\351') --json > deleted";
    shell(&fixture, &format!("lunfs={}; {script}", env!("CARGO_BIN_EXE_lunfs")));
    let read = |name: &str| fs::read_to_string(fixture.0.join(name)).expect("the output");
    assert!(read("made").starts_with("a/caf\\xe9 is a disk"), "{}", read("made"));
    for name in ["serial", "deleted"] {
        let reply: serde_json::Value = serde_json::from_str(&read(name)).expect("JSON");
        assert!(reply["path_b64"].is_string(), "{reply}");
        assert!(
            reply["path"].as_str().is_some_and(|path| path.ends_with("caf\u{fffd}")),
            "{reply}"
        );
    }
    assert!(json(&fixture, &["disk", "list", "a"])["disks"].as_array().is_some_and(Vec::is_empty));
}
