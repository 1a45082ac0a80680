//! `disk create --from` yields an exact copy of the image or no disk.

use std::fs;
use std::process::Stdio;

use lunfs_harness::images::{MIB, assert_volume_empty, import, read, refused, setup, shell};
use lunfs_harness::{stderr_of, wait_until};
use lunfs_needs::test_needs;
use rustix::process::{Pid, Signal, kill_process};

#[test_needs(fuse, packers, qemu)]
fn packed_image_is_unpacked_regardless_of_its_name() {
    let (fixture, _a) = setup("images-packed");
    shell(
        &fixture,
        "qemu-img convert -O vmdk -o subformat=streamOptimized image.raw disk1.vmdk
         qemu-img convert -O qcow2 -c image.raw box.img
         qemu-img convert -O vpc -o subformat=fixed,force_size=on image.raw fixed.vhd
         echo '<Envelope/>' > a.ovf; echo '{\"provider\": \"libvirt\"}' > metadata.json
         head -c 270840 /dev/urandom > a.nvram
         mkdir in
         gzip -c image.raw > in/CLOUD.IMG.GZ
         gzip -c disk1.vmdk > in/disk.vmdk
         (head -c 3M image.raw | gzip -c; tail -c 5M image.raw | gzip -c) > in/parts
         xz -0 -c image.raw > in/cloud.img
         xz -0 -T2 --block-size=1MiB -c image.raw > in/blocks.qcow2
         zstd -q -c image.raw > in/a.zst
         zstd -q --ultra -22 -c box.img > in/b
         bzip2 -c image.raw > in/a.raw
         tar cf in/Appliance.OVA a.ovf disk1.vmdk a.nvram
         tar cf - a.ovf in/disk.vmdk | xz -0 > in/gzip-in-ova
         tar czf in/generic.box metadata.json ./box.img
         tar czf in/gce.tgz --format=oldgnu -S image.raw
         tar cSf in/posix --format=posix image.raw
         tar cf in/fixed.tar fixed.vhd
         qemu-img convert -O vhdx image.raw 'Hyper V.vhdx'
         zip -q in/hyperv.ZIP a.ovf 'Hyper V.vhdx'; zip -q -0 in/stored metadata.json image.raw",
    );
    for entry in fs::read_dir(fixture.0.join("in")).expect("images") {
        let image = format!("in/{}", entry.expect("an image").file_name().display());
        let disk = import(&fixture, &image, &[]).expect(&image);
        assert!(disk == read(&fixture, "image.raw"), "{image}");
    }
    let packed = import(&fixture, "in/a.zst", &["--from-format", "raw"]).expect("any bytes");
    assert!(packed.starts_with(&read(&fixture, "in/a.zst")), "it was asked for as it is");
}

#[test_needs(fuse, qemu)]
fn from_member_selects_among_several_disks() {
    let (fixture, _a) = setup("images-several");
    shell(
        &fixture,
        "qemu-img convert -O qcow2 image.raw one.qcow2
         qemu-img create -f qcow2 two.qcow2 1M
         tar cf a.ova one.qcow2 two.qcow2
         mkdir out; ln -s ../image.raw out/link; echo text > out/notes; tar cf links.tar -C out .",
    );
    let message = refused(&fixture, "a.ova", &[]);
    assert!(
        message.contains("one.qcow2, two.qcow2") && message.contains("--from-member"),
        "{message}"
    );
    let one = import(&fixture, "a.ova", &["--from-member", "one.qcow2"]).expect("exists");
    assert!(one == read(&fixture, "image.raw"));
    assert!(refused(&fixture, "a.ova", &["--from-member", "three"]).contains("has no three"));
    assert!(refused(&fixture, "image.raw", &["--from-member", "a"]).contains("not an archive"));
    assert!(refused(&fixture, "links.tar", &[]).contains("no disk image"));
    let message = refused(&fixture, "links.tar", &["--from-member", "link"]);
    assert!(message.contains("a link or directory"), "{message}");
}

#[test_needs(fuse, packers, qemu)]
fn decompression_bomb_does_not_fill_the_volume() {
    let (fixture, _a) = setup("images-bomb");
    shell(
        &fixture,
        "head -c 64M /dev/zero | gzip > zeroes.gz
         head -c 1M /dev/urandom > noise
         for i in $(seq 160); do cat noise; done | zstd -q --long > noise.zst",
    );
    let message = refused(&fixture, "zeroes.gz", &["--size", "32M"]);
    assert!(message.contains("unpacks to more than 32 MiB"), "{message}");
    let message = refused(&fixture, "noise.zst", &["--size", "1G"]);
    assert!(message.contains("half of what is free"), "{message}");
    assert_eq!(import(&fixture, "zeroes.gz", &[]).expect("it fits").len() as u64, 64 * MIB);
}

/// Regression: an impossible size was refused only after the image had been unpacked. Unpacking
/// this image would fail with another message.
#[test_needs(fuse, qemu)]
fn impossible_size_is_refused_before_unpacking() {
    let (fixture, _a) = setup("images-limits");
    shell(&fixture, "gzip < image.raw | head -c 2000 > cut.gz");
    for (options, why) in [
        (&["--size", "1000"][..], "whole sectors of 512 bytes"),
        (&["--size", "65P"], "a disk has at most 64 PiB"),
        (&["--size", "1.1 GiB", "--provision", "thick"], "it needs 1.1 GiB"),
        (&["--size", "1Gi"], "truncated"),
    ] {
        let message = refused(&fixture, "cut.gz", options);
        assert!(message.contains(why), "{options:?}: {message}");
    }
}

/// Regression: "the image has 8 MiB, more than 8 MiB".
#[test_needs(fuse, qemu)]
fn a_size_just_below_that_of_the_image_is_shown_in_bytes() {
    let (fixture, _a) = setup("images-close");
    shell(&fixture, "truncate -s +512 image.raw");
    let message = refused(&fixture, "image.raw", &["--size", "8 MiB"]);
    assert!(message.contains("(8389120 bytes), more than 8 MiB (8388608 bytes)"), "{message}");
}

#[test_needs(fuse, qemu)]
fn unpacking_that_is_interrupted_leaves_nothing() {
    let (fixture, _a) = setup("images-signal");
    shell(
        &fixture,
        "head -c 16M /dev/zero | gzip -1 > z; for i in $(seq 2000); do cat z; done > zz",
    );
    let child = fixture
        .command(&["disk", "create", "a/d", "--from", "zz", "--size", "1T"])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("lunfs starts");
    let fds = format!("/proc/{}/fd", child.id());
    let is_unpacking = |fd: fs::DirEntry| {
        fs::read_link(fd.path()).is_ok_and(|path| path.to_string_lossy().contains(".partial.image"))
    };
    wait_until("unpacking", || {
        fs::read_dir(&fds).is_ok_and(|mut fds| fds.any(|fd| fd.is_ok_and(is_unpacking)))
    });
    kill_process(Pid::from_child(&child), Signal::INT).expect("it runs");
    let output = lunfs_harness::finish(child);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        stderr_of(&output).contains("interrupted by a signal; nothing was done"),
        "{}",
        stderr_of(&output)
    );
    assert_volume_empty(&fixture);
}

/// Formats, and a script for each that converts `image.raw` to the file `whole`.
const FORMATS: &[(&str, &str)] = &[
    ("qcow2", "qemu-img convert -O qcow2 image.raw whole"),
    ("compressed qcow2", "qemu-img convert -c -O qcow2 image.raw whole"),
    ("qcow2 of large clusters", "qemu-img convert -O qcow2 -o cluster_size=2M image.raw whole"),
    ("qcow", "qemu-img convert -O qcow image.raw whole"),
    ("qed", "qemu-img convert -O qed image.raw whole"),
    ("vmdk", "qemu-img convert -O vmdk image.raw whole"),
    ("stream", "qemu-img convert -O vmdk -o subformat=streamOptimized image.raw whole"),
    ("vdi", "qemu-img convert -O vdi image.raw whole"),
    ("vhdx", "qemu-img convert -O vhdx image.raw whole"),
    ("vhd", "qemu-img convert -O vpc -o force_size=on image.raw whole"),
    ("parallels", "qemu-img convert -O parallels image.raw whole"),
    ("gzip", "gzip -c image.raw > whole"),
    ("xz", "xz -0 -c image.raw > whole"),
    ("zstd", "zstd -q -c image.raw > whole"),
    ("bzip2", "bzip2 -c image.raw > whole"),
    ("tar", "tar cf whole image.raw"),
    ("zip", "rm -f whole; zip -q - image.raw > whole"),
];

#[test_needs(fuse, packers, qemu)]
fn truncated_image_is_refused() {
    let (fixture, _a) = setup("images-cut");
    // Put data at the end, so that truncation loses something.
    shell(
        &fixture,
        "head -c 1M /dev/urandom | dd of=image.raw bs=1M seek=7 conv=notrunc status=none",
    );
    let raw = read(&fixture, "image.raw");
    for (number, (format, script)) in FORMATS.iter().enumerate() {
        shell(&fixture, script);
        assert!(import(&fixture, "whole", &[]).expect(format) == raw, "{format}");
        let whole = read(&fixture, "whole");
        let len = whole.len();
        let cuts = [len - 1, len - 513, len - 70_000, len * 6 / 10, len / 5, 700];
        for cut in lunfs_harness::steps(number).map_while(|step| cuts.get(step).copied()) {
            fs::write(fixture.0.join("part"), &whole[..cut]).expect("an image");
            // Some formats can lose their trailing padding harmlessly.
            match import(&fixture, "part", &[]) {
                Ok(disk) => assert!(disk == raw, "{format}: {cut} of {len}"),
                Err(why) => assert!(!why.contains("panicked"), "{format}: {why}"),
            }
        }
    }
}

/// Scripts that create an image `evil` with each kind of reference to the file `$s`.
const REFERENCES: &[(&str, &str)] = &[
    ("backing file", "qemu-img create -f qcow2 -b $s -F raw evil"),
    ("relative backing file", "qemu-img create -u -f qcow2 -b ../secret -F raw evil 8M"),
    ("qed", "qemu-img create -f qed -b $s -F raw evil"),
    ("qcow", "qemu-img create -f qcow -b $s -F raw evil"),
    ("link", "ln -s $s base; qemu-img create -f qcow2 -b base -F raw evil"),
    (
        "second image",
        "qemu-img create -f qcow2 -b $s -F raw b; qemu-img create -f qcow2 -b b -F qcow2 evil",
    ),
    (
        "JSON",
        "json='json:{\"file\":{\"driver\":\"file\",\"filename\":\"'$s'\"}}'
         qemu-img create -u -f qcow2 -b \"$json\" -F raw evil 8M",
    ),
    ("protocol", "qemu-img create -u -f qcow2 -b file:$s -F raw evil 8M"),
    ("directory", "qemu-img create -u -f qcow2 -b fat:$(dirname $s) -F raw evil 8M"),
    (
        "data file",
        "qemu-img create -f qcow2 -o data_file=d,data_file_raw=on evil 8M; rm d; ln -s $s d",
    ),
    (
        "extent",
        "qemu-img create -f vmdk -o subformat=monolithicFlat e.vmdk 8M
         sed \"s,e-flat.vmdk,$s,\" e.vmdk > evil",
    ),
    (
        "parent",
        "qemu-img convert -O vmdk $s ../p.vmdk
         qemu-img create -f vmdk -b ../p.vmdk -F vmdk evil",
    ),
];

/// The option that names the format of the image that `script` makes.
fn format_in(script: &str) -> [&str; 2] {
    let named = ["qcow2", "qcow", "qed"].into_iter().find(|format| script.contains(format));
    ["--from-format", named.unwrap_or("vmdk")]
}

/// The image's author could name any file on this server, which a guest would then read.
#[test_needs(fuse, qemu)]
fn references_outside_the_image_directory_are_refused() {
    let (fixture, _a) = setup("images-stranger");
    for (way, script) in REFERENCES {
        let secret = fixture.0.join("secret");
        fs::copy(fixture.0.join("image.raw"), &secret).expect("a file");
        let secret = secret.display();
        shell(&fixture, &format!("rm -rf in; mkdir in; cd in; s={secret}; {script}"));
        let message = refused(&fixture, "in/evil", &format_in(script));
        assert!(message.contains("--from-trusted"), "{way}: {message}");
        shell(&fixture, "tar cf evil.tar -C in evil");
        let message = refused(&fixture, "evil.tar", &[]);
        assert!(message.contains("refers to other files"), "{way}: {message}");
        if *way != "directory" {
            let disk = import(&fixture, "in/evil", &["--from-trusted"]).expect(way);
            assert_eq!(disk.len() as u64, 8 * MIB, "{way}");
        }
    }
}

/// The image is harmless when checked, and refers to a local file when copied.
#[test_needs(fuse, qemu)]
fn image_modified_during_the_copy_is_refused() {
    let (fixture, _a) = setup("images-changed");
    shell(
        &fixture,
        "mkdir in bin; qemu-img create -f qcow2 in/image 8M
         qemu-img create -f qcow2 -b $PWD/image.raw -F raw based
         printf '#!/bin/sh\\nPATH=%s\\n[ \"$1 $2\" = \"convert -p\" ] && cat based > in/image\\n\
         exec qemu-img \"$@\"\\n' \"$PATH\" > bin/qemu-img; chmod +x bin/qemu-img",
    );
    let path = std::env::var("PATH").expect("a path");
    let path = format!("{}:{path}", fixture.0.join("bin").display());
    let mut import = fixture.command(&["disk", "create", "a/d", "--from", "in/image"]);
    let message = stderr_of(&import.env("PATH", path).output().expect("lunfs starts"));
    assert!(
        message.contains("has changed while it was read; the partial copy was deleted"),
        "{message}"
    );
    assert_volume_empty(&fixture);
}

#[test_needs(fuse, qemu)]
fn references_within_the_image_directory_are_followed() {
    let (fixture, _a) = setup("images-files");
    let raw = read(&fixture, "image.raw");
    for (way, script) in [
        ("below", "mkdir s; cp ../image.raw s/b; qemu-img create -f qcow2 -b s/b -F raw i"),
        ("link", "cp ../image.raw b; ln -s b c; qemu-img create -f qcow2 -b $PWD/c -F raw i"),
        (
            "unnamed format",
            "cp ../image.raw b; qemu-img create -f qcow2 -b b -F raw i
             LC_ALL=C sed -i 's/\\xe2\\x79\\x2a\\xca/\\x01\\x79\\x2a\\xca/' i",
        ),
        ("flat", "qemu-img convert -O vmdk -o subformat=monolithicFlat ../image.raw i"),
        ("split", "qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse ../image.raw i"),
        (
            "parent",
            "qemu-img convert -O vmdk ../image.raw p
             qemu-img create -f vmdk -b p -F vmdk i",
        ),
        (
            "data file",
            "qemu-img convert -O qcow2 -o data_file=d,data_file_raw=on ../image.raw i",
        ),
        (
            "zeroes",
            "(head -n 4 ../zero.txt; echo 'RW 2048 ZERO'; echo 'RW 14336 FLAT \"../in/f\" 2048') > i
             cp ../image.raw f",
        ),
    ] {
        shell(
            &fixture,
            &format!(
                "printf '# Disk DescriptorFile\\nversion=1\\nparentCID=ffffffff\\n\
                 createType=\"monolithicFlat\"\\n' > zero.txt; rm -rf in; mkdir in; cd in; {script}"
            ),
        );
        assert!(refused(&fixture, "in/i", &[]).contains("a guest can write such a header"));
        assert!(import(&fixture, "in/i", &format_in(script)).expect(way) == raw, "{way}");
    }
}

#[test_needs(fuse, python, qemu)]
fn unusable_image_is_refused_with_the_cause() {
    let (fixture, _a) = setup("images-refused");
    for (script, cause) in [
        ("printf '<!DOCTYPE html>\\n<html><body>Log in</body></html>' > i", "a web page"),
        ("printf '<?xml version=\"1.0\"?><Envelope/>' > i", "an OVF descriptor"),
        ("printf '{\"error\": \"not found\"}' > i", "a JSON document"),
        ("sha256sum image.raw > i", "checksums"),
        ("echo 'Not found' > i", "a text"),
        ("printf '<html>' | gzip > i", "a web page"),
        (": > i", "is empty"),
        (": | gzip > i", "is empty"),
        (
            "printf '\\357\\273\\277# Disk DescriptorFile\\r\\nversion=1\\r\\n' > i",
            "byte order mark",
        ),
        ("printf '# Disk DescriptorFile\\nversion=1\\n' | iconv -t UTF-16 > i", "byte order mark"),
        ("printf '7z\\274\\257\\047\\034\\0\\4' > i", "a 7z archive"),
        ("cp image.raw i.xz", "its name is wrong"),
        (
            "qemu-img create -f qcow2 --object secret,id=s,data=abc -o encrypt.format=luks,\
             encrypt.key-secret=s i 8M",
            "encrypted",
        ),
        (
            "qemu-img create -f luks --object secret,id=s,data=abc \
             -o key-secret=s,iter-time=10 i 8M",
            "--from-format raw",
        ),
        (
            "qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse image.raw s.vmdk
             cp s-s001.vmdk i",
            "one part of an image",
        ),
        (
            "qemu-img convert -O vpc -o force_size=on image.raw v
             python3 - <<'END'\n\
             b = bytearray(open('v', 'rb').read())\n\
             for at in (0, len(b) - 512):\n    \
                 b[at + 63] = 4\n    \
                 b[at + 64:at + 68] = bytes(4)\n    \
                 b[at + 64:at + 68] = (~sum(b[at:at + 512]) & 0xffffffff).to_bytes(4, 'big')\n\
             open('i', 'wb').write(b)\nEND",
            "a differencing disk",
        ),
        ("qemu-img create -u -f qcow2 -b gone.raw -F raw i.qcow2 8M", "lacks its backing file"),
        (
            "qemu-img convert -O vpc -o subformat=fixed image.raw v; head -c 5M v > i.vhd",
            "truncated",
        ),
    ] {
        shell(&fixture, &format!("rm -f i i.*; {script}"));
        let names = ["i", "i.xz", "i.vhd", "i.qcow2"];
        let image = names.into_iter().find(|name| fixture.0.join(name).exists());
        let message = refused(&fixture, image.expect("an image"), &[]);
        assert!(message.contains(cause), "{cause}: {message}");
    }
}

/// A disk may contain anything, including text.
#[test_needs(fuse, qemu)]
fn raw_disk_may_have_any_contents() {
    let (fixture, _a) = setup("images-raw");
    for script in [
        "yes 'a line that a test wrote to its disk' | head -c 1M > i",
        "head -c 64K /dev/zero | tr '\\0' a > i",
        "printf hello > i; truncate -s 1M i",
        "head -c 100K /dev/urandom > i",
        "mkdir -p f; truncate -s 8M i; mke2fs -q i",
    ] {
        shell(&fixture, &format!("rm -f i; {script}"));
        assert!(import(&fixture, "i", &[]).expect(script) == read(&fixture, "i"), "{script}");
    }
    shell(&fixture, "printf '<html>' > i; truncate -s 512 i; printf '<html>' > page");
    assert!(
        import(&fixture, "page", &["--from-format", "raw"]).expect("a disk") == read(&fixture, "i")
    );
}
