module delay

go 1.27.0
