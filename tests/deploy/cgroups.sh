# shellcheck shell=bash
# Control groups for a container runtime of the tests. They are below those of the caller, whose
# limits still hold. The script that includes this file names them in $cgroup, and sets $folder.
: "${cgroup:?}" "${folder:?}"

# Notes the mount point, type, options and the caller's group, for each tree of control groups.
note_cgroups()
{
    findmnt -rn -t cgroup,cgroup2 -o TARGET,FSTYPE,FS-OPTIONS | while read -r at type options; do
        awk -F: -v line="$at $type $options" -v type="$type" -v options=",$options," \
            'type == "cgroup2" ? $2 == "" : index(options, "," $2 ",") { print line, $3 }' \
            /proc/self/cgroup
    done >"$folder/trees"
}

# Creates the groups, and moves this process into them.
enter_cgroups()
{
    while read -r at _ _ group; do
        mkdir -p "$at$group/$cgroup"
        for file in cpuset.cpus cpuset.mems; do
            [[ ! -e $at$group/$cgroup/$file ]] || cat "$at$group/$file" >"$at$group/$cgroup/$file"
        done
        echo $BASHPID >"$at$group/$cgroup/cgroup.procs"
    done <"$folder/trees"
}

# In new namespaces: makes the groups the roots of their trees.
mount_cgroups()
{
    while read -r at type options _; do
        umount "$at" && mount -t "$type" -o "$options" cgroup "$at"
    done <"$folder/trees"
}

remove_cgroups()
{
    [[ -e $folder/trees ]] || return 0
    while read -r at _ _ group; do
        [[ ! -d $at$group/$cgroup ]] || find "$at$group/$cgroup" -depth -type d -delete
    done <"$folder/trees"
}
