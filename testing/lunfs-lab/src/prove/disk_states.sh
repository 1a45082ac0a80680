# A function for each condition of docs/reference/states.md, which brings the disk $d into it.
# $name is that of the condition. Whatever keeps it goes on in the background.

new() {
    lunfs disk create "${1:-$d}" --size 2M
    dd if=data of="${1:-$d}" bs=1M conv=notrunc,fsync status=none
}
stay() { "$@" >/dev/null 2>&1 </dev/null & }
qemu() { stay qemu-io -f raw -t none "$@" -c 'sleep 1000000'; }
mark() { python3 -c 'import os, sys; os.setxattr(*sys.argv[1:3], sys.argv[3].encode())' "$@"; }

deleted() { new; exec 3<"$d"; rm "$d"; stay sleep 1000; }
creating() {
    stay qemu-nbd --read-only --persistent --shared 9 --socket "$PWD/slow" --image-opts \
        --object throttle-group,id=slow,x-bps-read=20000 \
        driver=throttle,throttle-group=slow,file.driver=null-co,file.size=1G,file.read-zeroes=off
    until [ -S slow ]; do sleep 0.1; done
    lunfs disk create "$d" --from "nbd+unix:///?socket=$PWD/slow" --from-format raw --no-wait
}
no_replica() { new; }
replica() { new; lunfs snapshot create "$d@s"; lunfs disk demote "$d"; }
receiving() { new /run/ds2/$name; lunfs disk copy /run/ds2/$name "$d" --rate 1K --no-wait; }
unfinished() { new; mark "$d" trusted.lunfs-role '{"kind":"copying"}'; }
moved() { new; mark "$d" trusted.lunfs-role '{"kind":"moved"}'; }
array_copy() { new; mark "$d" trusted.lunfs-offload 1; }
read_only_backup() {
    new /run/ds2/$name
    lunfs backup create /run/ds2/$name
    lunfs backup mount /run/ds2/$name "$d"
}
anchored() {
    new
    lunfs disk share --anchor "$d"
    qemu "$(lunfs attach "$d")" -c 'write 0 4k'
}
incomplete() { new; lunfs archive --idle 0s "$d"; }
repaired() { new; for file in "$d" /run/ds1; do mark "$file" trusted.lunfs-repaired 00000000; done; }
damaged() {
    new
    lunfs snapshot create "$d@s"
    lunfs scrub /run/ds1
    at=$(lunfs disk map "$d@s" --json | grep -o '"offset":[0-9]*' | head -n 1 | cut -d: -f2)
    printf flaw | dd of=volume.img bs=1 seek="$at" conv=notrunc,fsync status=none
    ! lunfs scrub /run/ds1
}
source() { new; mark "$d" trusted.lunfs-needed-by /run/ds2/copy; }
last_snapshot() { replica; }
thick() { new; lunfs disk provision "$d" thick; }
hard_links() { new; ln "$d" "${d%.raw}-2.raw"; }
guest_waits() {
    exported
    qemu "nbd+unix:///?socket=$PWD/$name" -c 'write 0 4k'
    until lunfs export list /run/ds1 --json | grep '"clients":1'; do sleep 0.1; done
    lunfs restart --assume-reconnect /run/ds1
}
vm_writes() { new; qemu "$d"; }
vm_open() {
    new
    lunfs attach --no-export --vm start "$d"
    stay qemu-io -t none --image-opts "driver=raw,file.locking=off,file.filename=$d" \
        -c 'write 0 4k' -c 'sleep 1000000'
}
vm_reads() { new; qemu -r "$d"; }
locked() { new; stay flock "$d" sleep 1000; }
exported() { new; lunfs export nbd "$d" --socket "$PWD/$name"; }
exported_elsewhere() { new; qemu "$(lunfs attach "$d")" -c 'write 0 4k'; }
snapshot_read() {
    new
    lunfs snapshot create "$d@s"
    lunfs export nbd "$d@s" --read-only --socket "$PWD/$name"
    qemu -r "nbd+unix:///?socket=$PWD/$name"
}
open_elsewhere() { new; exec 3<>"$d"; stay sleep 1000; }
written_elsewhere() { new; exec 3<>"$d"; echo >&3; stay sleep 1000; }
written_here() { written_elsewhere; }
shared_elsewhere() { new; lunfs disk share "$d"; exec 3<>"$d"; stay sleep 1000; }
open_for_writing() { open_elsewhere; }
open_here() { new; exec 3<"$d"; stay sleep 1000; }
