package disks

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// Evict removes the files below a directory from the page cache, as a reboot does. It returns their bytes on the disk.
func Evict(directory string) (bytes int64, err error) {
	err = filepath.WalkDir(directory, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		file, err := os.Open(path)
		if err != nil {
			return err
		}
		var status unix.Stat_t
		err = errors.Join(file.Sync(), unix.Fstat(int(file.Fd()), &status), unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED), file.Close())
		bytes += status.Blocks * 512
		return err
	})
	return bytes, err
}
