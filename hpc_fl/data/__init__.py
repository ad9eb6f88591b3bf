"""Data sets, their partition over parties, and the placement of parties on ranks.

Cheap to import: no torch, scikit-learn or matplotlib until they are used.
"""

from hpc_fl.data import partition as partition
from hpc_fl.data.arrays import from_arrays as from_arrays
from hpc_fl.data.arrays import function as function
from hpc_fl.data.augment import Augmentation as Augmentation
from hpc_fl.data.embedded import breast_cancer as breast_cancer
from hpc_fl.data.embedded import digits as digits
from hpc_fl.data.files import files as files
from hpc_fl.data.files import npz as npz
from hpc_fl.data.files import unlabelled as unlabelled
from hpc_fl.data.images import cifar10 as cifar10
from hpc_fl.data.images import mnist as mnist
from hpc_fl.data.linked import LinkedTable as LinkedTable
from hpc_fl.data.local import LocalData as LocalData
from hpc_fl.data.local import LocalParty as LocalParty
from hpc_fl.data.local import as_dataset as as_dataset
from hpc_fl.data.local import as_local as as_local
from hpc_fl.data.local import check_columns as check_columns
from hpc_fl.data.local import coded_apart as coded_apart
from hpc_fl.data.local import labels_of as labels_of
from hpc_fl.data.local import notes_of as notes_of
from hpc_fl.data.parties import PartyStore as PartyStore
from hpc_fl.data.parties import place as place
from hpc_fl.data.partition import Partition as Partition
from hpc_fl.data.prepare import Unprepared as Unprepared
from hpc_fl.data.prepare import together as together
from hpc_fl.data.preprocessing import Preprocessor as Preprocessor
from hpc_fl.data.source import ArraySource as ArraySource
from hpc_fl.data.source import ConcatSource as ConcatSource
from hpc_fl.data.source import Dataset as Dataset
from hpc_fl.data.source import Source as Source
from hpc_fl.data.synthetic import synthetic as synthetic
from hpc_fl.data.text import text as text
